"""What a first program and its node import, and when."""

import gc
import sys

import pytest

from support.directories import until
from timeball._allocator import gc_paused

NOTES_IMPORTS = """
import sys
is_node = "timeball.cluster.directory" in sys.orig_argv
def note(event, arguments):
    if event == "import":  # opened each time, because the archive's process closes what it inherits
        with open(ROOT + ("/node" if is_node else "/program"), "ab") as notes:
            notes.write(arguments[0].encode() + b"\\n")
if not sys.orig_argv[-1].endswith("stand_in_main.py"):  # it has no event loop
    sys.addaudithook(note)
"""
PROGRAM = """
import gc
from timeball import App, Cron, current_execution

app = App("shop")

@app.task
def send_receipt(to: str) -> str:
    return f"sent to {to}"

@app.task(schedule=Cron("0 9 * * mon", "Europe/Berlin"))
def weekly_report() -> None: ...

@app.task
def pay() -> int:
    return current_execution().sync.checkpoint("charge", lambda: 7)

with app.running():
    print(send_receipt.enqueue("ann").result(), gc.isenabled(), flush=True)
    input()
    print(pay.enqueue().result())
"""
UNUSED = ["aiohttp", "click", "cryptography.x509", "importlib.metadata", "pydantic_core", "rich"]


def test_they_import_no_unused_library_and_nothing_after_the_first_result(product):
    """A later import would stall the event loop, and after a deploy find another release's file."""
    product.write("site/sitecustomize.py", f"ROOT = {str(product.root)!r}{NOTES_IMPORTS}")
    product.write("tasks.py", PROGRAM)
    program = product.start("tasks.py", PYTHONPATH=str(product.root / "site"))
    until(lambda: program.poll() is not None or "sent to ann True" in program.output())
    early = {name: product.lines(name) for name in ("program", "node")}
    for loaded in early.values():
        assert "msgspec" in loaded
        assert [name for name in UNUSED if name in loaded] == []
    program.stdin.write(b"\n")
    assert product.finish(program).endswith("7\n")
    late = [module for name in early for module in product.lines(name)[len(early[name]) :]]
    assert [each for each in late if each.partition(".")[0] not in sys.stdlib_module_names] == []
    assert "ERROR" not in product.log


@pytest.mark.parametrize("is_enabled", [True, False])
def test_a_failed_import_leaves_the_garbage_collector_as_the_program_has_set_it(is_enabled):
    was_enabled = gc.isenabled()
    (gc.enable if is_enabled else gc.disable)()
    try:
        with pytest.raises(ImportError), gc_paused():
            raise ImportError
        assert gc.isenabled() == is_enabled
    finally:
        (gc.enable if was_enabled else gc.disable)()


def test_imports_leave_frozen_what_the_program_has_frozen_and_freeze_nothing(product):
    source = """
import gc, sys
own = []
if sys.argv[1] == "freezes":
    gc.freeze()
from timeball import App
print(*(any(each is wanted for each in gc.get_objects()) for wanted in (own, App)))
"""
    assert product.python("-c", source, "freezes") == "False True\n"
    assert product.python("-c", source, "does not") == "True True\n"
