"""The names of the running script, and of what it defines.

`main.py` is `__main__` as a script, `__mp_main__` in a task's process, and `main` under
`timeball worker main`. The last is its *importable name*, which holds however it is started. Task
names, settings and stored data use that one.

A stored class has that name in the field "script". Beside it is the module as Python has named it,
which is all that earlier releases write and read.
"""

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from timeball.client.runtime.running import calling_execution

SCRIPTS = ("__main__", "__mp_main__")
SCRIPT_FIELD = "script"

_guest: Mapping[str, Any] | None = None
"""The variables of a script that a tool of Python runs, such as `python -m cProfile`.

The module `__main__` is then that tool.
"""


def note_definer(variables: Mapping[str, Any]) -> None:
    """Take note of the global variables of code that defines an app or a task."""
    global _guest
    if variables.get("__name__") != "__main__":
        return
    spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    is_tool = spec is not None and spec.name.partition(".")[0] in sys.stdlib_module_names
    _guest = variables if is_tool and "__file__" in variables else None


def variables_of(module: str) -> Mapping[str, Any]:
    """Return a module's global variables, or none if it is not loaded."""
    if module == "__main__" and _guest is not None:
        return _guest
    return getattr(sys.modules.get(module), "__dict__", {})


def importable_name(module: str) -> str | None:
    """Return the name under which other programs import a module; None if it has no file."""
    if module not in SCRIPTS:
        return module
    script = variables_of(module)
    spec = script.get("__spec__")
    if spec is not None and spec.name not in SCRIPTS:  # python -m
        return str(spec.name)
    file = script.get("__file__")
    # A name such as `<stdin>` is no file.
    if not file or file.startswith("<"):
        return None
    path = Path(file).absolute()
    parts = [path.stem]
    while ((path := path.parent) / "__init__.py").is_file() and path.name:
        parts.insert(0, path.name)
    return ".".join(parts)


def script_field(module: str) -> dict[str, str]:
    """Return what is stored beside the name of a class or a task of this module."""
    name = importable_name(module)
    return {} if name in (None, module) else {SCRIPT_FIELD: str(name)}


def module_here(module: str, qualname: str, script: str | None = None) -> str:
    """Return this process's name for the module of a stored class or task. This imports nothing.

    `script` is the stored field of that name, if there is one.
    """
    if module not in SCRIPTS:
        # An import by that name would run the script again, and define a second copy of the class.
        is_script = module not in sys.modules and module == importable_name("__main__")
        return "__main__" if is_script else module
    running = importable_name("__main__")
    name = qualname.partition(".")[0]
    if script is not None and script != running and name in variables_of(script):
        return script
    of_task = _modules_of_running_task()
    if running in of_task:  # the task belongs to a second copy of the script
        return str(running)
    if name in variables_of("__main__"):  # also if the script has been renamed
        return "__main__"
    # Earlier releases have not recorded the script. It has defined the task or its app.
    homes = {x for x in of_task if getattr(variables_of(x).get(name), "__module__", None) == x}
    return homes.pop() if len(homes) == 1 and script is None else "__main__"


def _modules_of_running_task() -> Sequence[str]:
    context = calling_execution()
    if context is None or context.task_call is None:
        return ()
    modules: Sequence[str] = context.task_call[0].modules
    return modules
