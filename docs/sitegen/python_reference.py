"""Writes the Python reference as Markdown, from signatures and docstrings."""

import ast
import copy
import importlib
import inspect
import re
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

import timeball
from sitegen import public_api
from sitegen.definitions import Definition, all_members, bases, find, own_members
from sitegen.markdown import code_block, table
from sitegen.public_api import CLIENT, MESSAGES, PAGES, is_internal

DOCS = Path(__file__).resolve().parents[1]
LINE_WIDTH = 80
SORT_ABOVE = 20
"""A class with more methods than this lists them by name."""
OTHER_KEYWORDS = "[The other keywords](../../guides/tasks.md#options)"
SECTION = re.compile(r"^(Args|Attributes|Raises)([^\n:]*):\n((?: {4}.*\n?)+)", re.MULTILINE)
ITEM = re.compile(r"^ {4}(\S[^:\n]*): (.*(?:\n {8}.*)*)", re.MULTILINE)


class Entry:
    """A public name, and its place in the reference."""

    def __init__(self, page: str, module: str, name: str) -> None:
        self.page, self.module, self.name = page, module, name
        self.value = getattr(importlib.import_module(module), name)
        definition = find(module, name)
        assert definition is not None, f"{module}.{name} has no definition in the client's source"
        self.definition = definition
        in_driver_module = module.startswith(f"{CLIENT}.fencing.")
        self.title = f"{module.rpartition('.')[2]}.{name}" if in_driver_module else name
        self.markdown = ""
        self.members: dict[str, str] = {}
        """The members that are shown, with their descriptions."""

    def link(self, text: str = "") -> str:
        """Return a Markdown link from another page of this reference."""
        return f"[`{text or self.title}`]({self.page}.md#{self.title})"


class Reference:
    """All entries, rendered."""

    def __init__(self) -> None:
        self.entries = [
            Entry(file, module, name)
            for file, page in PAGES.items()
            for module, names in page.names.items()
            for name in names.split()
        ]
        for name in importlib.import_module(CLIENT).__all__:
            definition = find(CLIENT, name)
            if definition and definition.module.startswith(MESSAGES) and not self._of(definition):
                self.entries.append(Entry(_message_page(definition), CLIENT, name))
        for entry in self.entries:  # rendering appends the message types that it meets
            entry.markdown = self._render(entry)

    def pages(self) -> dict[str, str]:
        """Return the Markdown of each page, by file name."""
        pages = {}
        for file, page in PAGES.items():
            entries = [entry for entry in self.entries if entry.page == file]
            if not page.names:
                entries.sort(key=lambda entry: entry.name)
            doc = inspect.getdoc(sys.modules[page.introduced_by]) if page.introduced_by else ""
            parts = [f"# {page.title}", _prose(doc or ""), *(entry.markdown for entry in entries)]
            pages[f"{file}.md"] = _join(parts) + "\n"
        return pages

    def index(self, directory: str) -> str:
        """Return a table of the pages in `directory`, with the names on each."""
        rows = []
        for file, page in PAGES.items():
            links = [entry.link() for entry in self.entries if entry.page == file]
            names = ", ".join(links) if page.names else page.summary
            rows.append((f"[{page.title}]({file}.md)", names))
        return table(("page", "names"), rows).replace("](", f"]({directory}/")

    def _of(self, definition: Definition | None) -> Entry | None:
        node = definition and definition.node
        return next((entry for entry in self.entries if entry.definition.node is node), None)

    def _render(self, entry: Entry) -> str:
        definition = entry.definition
        parts = [f"## `{entry.title}` {{#{entry.title}}}"]
        if entry.name in timeball.__all__:
            parts.append("In `timeball`.")
        elif entry.module != CLIENT:
            parts.append(f"In `{entry.module}`.")
        if isinstance(definition.node, ast.ClassDef):
            return _join(parts + self._class(entry))
        if definition.is_function:
            return _join(parts + self._function(definition, entry.name, definition.doc))
        used: list[Entry] = []
        value = self._type(definition.node.value, definition.module, used)
        if "\\n" in value:  # SQL
            value = "..."
        return _join([*parts, code_block(f"{entry.name} = {value}"), definition.doc, _links(used)])

    def _class(self, entry: Entry) -> list[str]:
        cls = entry.definition
        parents, members = self._members(cls)
        is_exception = issubclass(entry.value, BaseException)
        names = [parent.link() for parent in parents]
        if is_exception and not names:
            names = [f"`{entry.value.__base__.__name__}`"]
        parts = [f"Subclass of {', '.join(names)}." if names else ""]

        has_public_constructor = cls.name not in public_api.CREATED_BY_TIMEBALL and (
            not is_exception or cls.name in public_api.RAISED_BY_USERS
        )
        arguments = set()
        if has_public_constructor and (constructor := members.get("__init__")):
            if not constructor.is_function:  # `__init__ = Base.__init__`
                constructor = all_members(bases(cls)[0])["__init__"]
            parts += self._function(constructor, cls.name, cls.doc, cls)
            arguments = {x.arg for x in ast.walk(constructor.node.args) if isinstance(x, ast.arg)}
        else:
            parts.append(_prose(cls.doc))

        shown = [each for each in members.values() if not is_internal(cls.name, each.name)]
        methods = [x for x in shown if x.is_function and "property" not in x.decorators]
        wrapped = [x for x in shown if _wraps_client_method(x)]
        described = _items(cls.doc, "Attributes")
        rows = []
        for member in shown:
            entry.members[member.name] = member.doc or described.get(member.name, "")
            only_repeats_argument = member.name in arguments and not entry.members[member.name]
            if member not in methods and member not in wrapped and not only_repeats_argument:
                rows.append((*self._attribute(member), entry.members[member.name]))
        parts.append(table(("attribute", "type", "default", "description"), rows))
        if wrapped:
            links = sorted(f"[`{each.name}`](#Client.{each.name})" for each in wrapped)
            parts.append(f"Blocking methods: {', '.join(links)}.")
        if len(methods) > SORT_ABOVE:
            methods.sort(key=lambda method: method.name)
        for method in methods:
            title = f"{cls.name}.{method.name}"
            parts.append(f"### `{title}` {{#{title}}}")
            parts += self._function(method, method.name, method.doc)
        return parts

    def _members(self, cls: Definition) -> tuple[list[Entry], dict[str, Definition]]:
        """Return the base classes that have entries, and the members that those do not show."""
        parents, members = [], own_members(cls)
        for base in bases(cls):
            if parent := self._of(base):
                parents.append(parent)
            else:
                further, inherited = self._members(base)
                parents += further
                members |= {name: x for name, x in inherited.items() if name not in members}
        return parents, members

    def _attribute(self, member: Definition) -> tuple[str, str, str]:
        used: list[Entry] = []
        annotation = getattr(member.node, "returns" if member.is_function else "annotation", None)
        kind = self._type(annotation, member.module, used) if annotation else ""
        kind = used[0].link(kind) if used else kind and f"`{kind}`"
        default = _default(member)
        return f"`{member.name}`", kind, default and f"`{default}`"

    def _function(
        self, function: Definition, name: str, doc: str, constructs: Definition | None = None
    ) -> list[str]:
        used: list[Entry] = []
        hidden = public_api.TEST_ARGUMENTS if constructs else set()
        parameters = self._parameters(function, used, constructs, hidden)
        returns = "" if constructs else self._type(function.node.returns, function.module, used)
        prefix = "async def " if isinstance(function.node, ast.AsyncFunctionDef) else "def "
        start = "".join(f"@{each}\n" for each in function.decorators if each.endswith("manager"))
        start += f"{'class ' if constructs else prefix}{name}("
        end = ")" if returns in ("", "Any") else f") -> {returns}"
        signature = start + ", ".join(parameters) + end
        if len(signature) > LINE_WIDTH:
            signature = start + "".join(f"\n    {each}," for each in parameters) + "\n" + end
        if "**options" not in signature:  # it lists them one by one
            doc = doc.replace("    **options: ", f"    {OTHER_KEYWORDS}: ")
        return [code_block(signature), _prose(doc, hidden), _links(used)]

    def _parameters(
        self,
        function: Definition,
        used: list[Entry],
        constructs: Definition | None,
        hidden: set[str],
    ) -> list[str]:
        def show(name: str, annotation: Any, default: str, module: str = function.module) -> str:
            kind = f": {self._type(annotation, module, used)}" if annotation else ""
            return name + kind + (default and f" = {default}")

        def show_argument(argument: ast.arg, default: ast.expr | None) -> str:
            is_kept = getattr(default, "id", "") == "KEEP"
            value = "..." if is_kept else _value(default, function.module)
            if value == "...":  # in a stub for type checkers
                value = field_default(argument.arg)
            return show(argument.arg, argument.annotation, value)

        def field_default(name: str) -> str:
            field = all_members(constructs or find(MESSAGES, "NewJob")).get(name)
            keeps_current_value = function.name == "with_options"
            return _default(field) if field and not keeps_current_value else "..."

        arguments = function.node.args
        positional = arguments.posonlyargs + arguments.args
        defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
        shown = list(map(show_argument, positional, defaults, strict=True))
        if arguments.posonlyargs:
            shown.insert(len(arguments.posonlyargs), "/")
        keywords = [
            show_argument(argument, default)
            for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
            if argument.arg not in hidden
        ]
        rest = arguments.kwarg
        if rest and ast.unparse(rest.annotation).startswith("Unpack["):
            options = find(function.module, rest.annotation.slice.id)
            while not isinstance(options.node, ast.ClassDef):  # an alias
                options = find(options.module, options.node.value.id)
            for name, each in all_members(options).items():
                if name == "task" and function.module.startswith(f"{CLIENT}.tasks"):
                    continue  # a task's jobs accept only its `name`
                default = "None" if rest.arg == "filters" else field_default(name)
                keywords.append(show(name, each.node.annotation, default, each.module))
            rest = None
        if arguments.vararg:
            shown.append("*" + show_argument(arguments.vararg, None))
        elif keywords:
            shown.append("*")
        shown += keywords + (["**" + show_argument(rest, None)] if rest else [])
        if positional and positional[0].arg in ("self", "cls"):
            return shown[2:] if shown[1:2] == ["/"] else shown[1:]
        return shown

    def _type(self, annotation: ast.expr, module: str, used: list[Entry]) -> str:
        """Format a type without constraints or private aliases. Adds its entries to `used`."""
        reference = self

        class Simplify(ast.NodeTransformer):
            def visit_Subscript(self, node: Any) -> Any:
                outer = ast.unparse(node.value)
                if outer == "Annotated":
                    return self.visit(node.slice.elts[0])
                return self.visit(node.slice) if outer == "ClassVar" else self.generic_visit(node)

            def visit_Attribute(self, node: ast.Attribute) -> ast.expr:
                if ast.unparse(node.value) != "messages":
                    return node
                return ast.Name(reference._name(MESSAGES, node.attr, used))

            def visit_Name(self, node: ast.Name) -> ast.expr:
                return ast.Name(reference._name(module, node.id, used))

        return ast.unparse(Simplify().visit(copy.deepcopy(annotation)))

    def _name(self, module: str, name: str, used: list[Entry]) -> str:
        definition = find(module, name)
        if definition is None or name in public_api.TYPE_NAMES:
            return public_api.TYPE_NAMES.get(name, name)
        entry = self._of(definition)
        is_class = isinstance(definition.node, ast.ClassDef)
        if entry is None and is_class and definition.module.startswith(MESSAGES):
            self.entries.append(entry := Entry(_message_page(definition), MESSAGES, name))
        if entry is not None:
            used.append(entry)
        elif isinstance(getattr(definition.node, "value", None), ast.BinOp | ast.Subscript):
            return self._type(definition.node.value, definition.module, used)
        return name


def _message_page(message: Definition) -> str:
    return "worker-protocol" if message.module == public_api.WORKER_MESSAGES else "messages"


def _wraps_client_method(member: Definition) -> bool:
    return isinstance(member.node, ast.Assign) and "(Client." in ast.unparse(member.node.value)


def _default(member: Definition) -> str:
    """Return the default of a field, or nothing for any other member."""
    node = member.node
    if not isinstance(node, ast.Assign | ast.AnnAssign) or ast.unparse(node).startswith("self."):
        return ""
    value = _value(node.value, member.module)
    return re.sub(r"(?:msgspec\.)?field\(default_factory=(\w+)\)", r"\1()", value)


def _value(node: ast.expr | None, module: str) -> str:
    """Format a default, with the value in place of a constant's name."""
    text = ast.unparse(node) if node else ""
    value = getattr(sys.modules[module], text, None)
    return repr(value) if isinstance(value, int | float | str | frozenset | timedelta) else text


def _items(doc: str, section: str) -> dict[str, str]:
    bodies = [body for title, _, body in SECTION.findall(doc) if title == section]
    return dict(ITEM.findall("".join(bodies)))


def _prose(doc: str, hidden: frozenset[str] | set[str] = frozenset()) -> str:
    """Convert a docstring. Its attributes go into the class's table instead."""

    def label(names: str) -> str:
        return names if names == OTHER_KEYWORDS else f"`{names.replace(', ', '`, `')}`"

    def guide(match: re.Match[str]) -> str:
        title = (DOCS / match[1]).read_text("utf-8").partition("\n")[0].removeprefix("# ")
        return f"[{title}](../../{match[1]})"

    def section(match: re.Match[str]) -> str:
        title, remark, body = match.groups()
        items = [
            f"- {label(name)}: {' '.join(text.split())}\n"
            for name, text in ITEM.findall(body)
            if name not in hidden
        ]
        if title == "Attributes" or not items:
            return ""
        return f"**{'Arguments' if title == 'Args' else title}{remark}**\n\n{''.join(items)}"

    return re.sub(r"docs/(guides/[\w-]+\.md)", guide, SECTION.sub(section, doc))


def _links(used: list[Entry]) -> str:
    links = dict.fromkeys(entry.link() for entry in used)
    return f"Types: {', '.join(links)}." if links else ""


def _join(parts: list[str]) -> str:
    return "\n\n".join(part.strip("\n") for part in parts if part.strip())
