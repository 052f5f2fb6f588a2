"""Turns TOML and YAML into pairs: nested names are joined by `/`, and every scalar keeps the text that was typed.

A list, or a table without entries, is one value in JSON.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.cli.files.records import Record, Unreadable, pair_record

if TYPE_CHECKING:
    import yaml

NESTING_MAX = 64
NODES_MAX = 250_000
"""The names and values of a document. In YAML, an alias counts as all that it stands for."""
EXPANDED_BYTES_MAX = 32 << 20

_TOO_DEEP = f"the document is nested more than {NESTING_MAX} levels deep"
_TOO_MANY = f"the document has more than {NODES_MAX:,} names and values"
_ANCHOR_NAME = "only letters, digits, - and _ are supported in an anchor's name: rename it, or quote it if it is text"
_TOML_TOKEN = re.compile(
    r"""  "{3} (?: \\. | [^"\\] | "(?!"") )*+ "{0,5}  |  " (?: \\. | [^"\\\n] )*+ "?
        | '{3} (?: [^'] | '(?!'') )*+ '{0,5}  |  ' [^'\n]* '?  |  \# [^\n]*
        | (?P<bare> (?: \d{4}-\d\d-\d\d [ ] (?=\d\d:) )? [\w.:+-]+ )  |  [ \t]+  |  .""",
    re.DOTALL | re.VERBOSE,
)
_YAML_TAGS = ("str", "int", "float", "bool", "null", "timestamp", "map", "seq")
_HARMLESS_TAGS = {None, "!", *(f"tag:yaml.org,2002:{name}" for name in _YAML_TAGS)}


class Nested(NamedTuple):
    """A scalar, list or table, and the line on which it begins; 0 if that is unknown."""

    value: str | list[Nested] | dict[str, Nested]
    line: int = 0


def read_toml(text: str) -> Iterator[Record]:
    """Yield the pairs of a TOML document. They have no line numbers. Raises Unreadable."""
    import tomli

    quoted = "".join(_with_quoted_scalars(text))
    try:
        tomli.loads(text)  # quotes would hide a malformed value
        return _Flattener().records(_toml_node(tomli.loads(quoted)))
    except ValueError as error:
        place = re.search(r" \(at line (\d+), column \d+\)\Z", str(error))
        problem, line = (str(error)[: place.start()], int(place[1])) if place else (error, 0)
        raise Unreadable(f"invalid TOML: {problem}", line) from None
    except RecursionError:
        raise Unreadable(_TOO_DEEP) from None


def _with_quoted_scalars(text: str) -> Iterator[str]:
    """Yield TOML's tokens, with numbers, dates and booleans as strings: tomli would discard their spelling.

    It also checks the limits, before tomli spends memory on the document.
    """
    brackets: list[str] = []
    is_value, dots, nodes = False, 0, 0
    for found in _TOML_TOKEN.finditer(text):
        token = found[0]
        if found["bare"] or token[0] in "\"'" or (is_value and token in ("[", "{")):
            nodes += 1 if is_value else 1 + token.strip(".").count(".") * bool(found["bare"])
        if found["bare"] and is_value:
            token = f"'{token}'"
        elif found["bare"]:
            dots += token.count(".")
        elif token == "=":
            is_value, dots = True, 0
        elif token in ("[", "{") and is_value:
            brackets.append(token)
            is_value = token == "["
        elif token in ("]", "}"):
            del brackets[-1:]
        elif token in (",", "\n"):
            is_value, dots = brackets[-1:] == ["["], 0
        if len(brackets) + dots > NESTING_MAX:
            raise Unreadable(_TOO_DEEP, text.count("\n", 0, found.start()) + 1)
        if nodes > NODES_MAX:
            raise Unreadable(_TOO_MANY, text.count("\n", 0, found.start()) + 1)
        yield token


def _toml_node(item: Any) -> Nested:
    if isinstance(item, dict):
        return Nested({name: _toml_node(value) for name, value in item.items()})
    return Nested([_toml_node(value) for value in item] if isinstance(item, list) else item)


def read_yaml(text: str) -> Iterator[Record]:
    """Yield the pairs of a YAML document. Raises Unreadable.

    PyYAML reads YAML 1.1, so what it rejects may be valid YAML 1.2. What the two versions read differently is refused.
    """
    import yaml

    if found := re.search("[\x85\u2028\u2029]", text):  # line breaks only in YAML 1.1
        raise _unescaped_character(found[0], text)
    try:
        root = _Composer(yaml.parse(text, getattr(yaml, "CBaseLoader", yaml.BaseLoader)), text).document()
    except yaml.MarkedYAMLError as error:
        raise _yaml_refusal(error, text) from None
    except yaml.reader.ReaderError as error:
        raise _unescaped_character(chr(error.character), text) from None
    return _Flattener().records(root)


def _unescaped_character(char: str, text: str) -> Unreadable:
    problem = f"the character U+{ord(char):04X} is supported only as \\u{ord(char):04x} between double quotes"
    return Unreadable(problem, text.count("\n", 0, text.find(char)) + 1)


def _yaml_refusal(error: yaml.MarkedYAMLError, text: str) -> Unreadable:
    line = error.problem_mark.line + 1 if error.problem_mark else 0
    if "nesting depth" in str(error.problem):  # the scanner looks ahead, and may reach its own limit first
        return Unreadable(_TOO_DEEP, line)
    if any(found.lstrip(" ").startswith("\t") for found in text.split("\n")[line - 1 : line]):
        return Unreadable("a tab at the start of a line is not supported, even on a blank one: use spaces", line)
    if error.context == "while scanning an anchor":
        return Unreadable(_ANCHOR_NAME, line)
    context = f" {error.context} from line {error.context_mark.line + 1}" if error.context_mark else ""
    return Unreadable(f"malformed or unsupported YAML: {error.problem}{context}", line)


class _Composer:
    """Builds nodes from the parser's events, since PyYAML's loaders have no limits and accept duplicate names."""

    def __init__(self, events: Iterator[yaml.Event], text: str) -> None:
        self._text = text
        self._events: Iterator[Any] = events
        self._nodes = 0
        self._anchors: dict[str, tuple[Nested, int]] = {}  # each with its number of nodes

    def document(self) -> Nested:
        """Return the only document that is not empty."""
        roots: list[Nested] = []
        for event in self._events:
            if _is(event, "DocumentStart") and (root := self._node(next(self._events), 0)).value != "":
                if roots:
                    raise Unreadable("a second YAML document begins here: import each from its own file", root.line)
                roots.append(root)
        return roots[0] if roots else Nested({})

    def _node(self, event: Any, depth: int) -> Nested:
        line, before = event.start_mark.line + 1, self._nodes
        if _is(event, "Alias"):
            if event.anchor not in self._anchors:
                raise Unreadable(f"the alias *{event.anchor} is recursive or undefined; quote it if it is text", line)
            node, nodes = self._anchors[event.anchor]
            self._count(nodes, line)
            return node._replace(line=line)
        if depth > NESTING_MAX:
            raise Unreadable(_TOO_DEEP, line)
        if event.tag not in _HARMLESS_TAGS:
            tag = event.tag.replace("tag:yaml.org,2002:", "!!")
            raise Unreadable(f"the tag {tag} is not supported: remove it, or quote it if it is text", line)
        if event.tag == "!" and _is(event, "Scalar") and not event.style:  # as in `check: ! grep x`
            raise Unreadable("YAML drops a ! before a value: quote the value", line)
        self._check_start(event, line)
        self._count(1, line)
        self._anchors.pop(event.anchor, None)
        if _is(event, "Scalar"):
            node = Nested(event.value, line)
        elif _is(event, "SequenceStart"):
            node = Nested([self._node(first, depth + 1) for first in self._until("SequenceEnd")], line)
        else:
            node = Nested(self._mapping(depth + 1), line)
        if event.anchor is not None:
            self._anchors[event.anchor] = node, self._nodes - before
        return node

    def _check_start(self, event: Any, line: int) -> None:
        """Refuse a node whose first characters PyYAML splits otherwise than YAML 1.2."""
        start = event.start_mark.index
        if event.anchor is not None:  # &db:prod would be the anchor db and the text :prod
            end = self._text.find(f"&{event.anchor}", start) + 1 + len(event.anchor)
            if self._text[end : end + 1] not in " \t\r\n,]}":
                raise Unreadable(_ANCHOR_NAME, line)
        if self._text[start - 1 : start] == "?" and event.end_mark.index > start:  # [?x] would be [{x: }]
            raise Unreadable("between brackets or braces, text that begins with ? is supported only in quotes", line)

    def _mapping(self, depth: int) -> dict[str, Nested]:
        own: dict[str, Nested] = {}
        merged: dict[str, Nested] = {}
        for event in self._until("MappingEnd"):
            name, line = self._node(event, depth)
            if not isinstance(name, str):
                raise Unreadable("a name must be text, not a list or a mapping; quote a value such as {{ x }}", line)
            if name.startswith("\xa0"):
                raise Unreadable("YAML must be indented with ordinary spaces", line)
            if name in own:
                raise Unreadable(f"the name {name!r} occurs twice in one mapping", line)
            value = self._node(next(self._events), depth)
            if name != "<<" or not _is(event, "Scalar") or event.style:
                own[name] = value
                continue
            sources = value.value if isinstance(value.value, list) else [value]
            if merged or not all(isinstance(source.value, dict) for source in sources):
                raise Unreadable("a mapping may have one <<, whose value is a mapping or a list of mappings", line)
            for source in reversed(sources):  # the first takes precedence
                assert isinstance(source.value, dict)
                merged |= source.value
        return merged | own

    def _until(self, end: str) -> Iterator[Any]:
        while not _is(event := next(self._events), end):
            yield event

    def _count(self, nodes: int, line: int) -> None:
        self._nodes += nodes
        if self._nodes > NODES_MAX:
            raise Unreadable(f"with its aliases expanded, {_TOO_MANY}", line)


def _is(event: yaml.Event, kind: str) -> bool:
    return type(event).__name__ == f"{kind}Event"


class _Flattener:
    """Makes the records of one document. Aliases and long names multiply its size, so it counts what it makes."""

    def __init__(self) -> None:
        self._keys: set[str] = set()
        self._size_bytes = 0

    def records(self, root: Nested) -> Iterator[Record]:
        if not isinstance(root.value, dict):
            raise Unreadable("the document must be a mapping of names to values, as in `name: value`", root.line)
        return self._table(root.value, "", 1)

    def _table(self, table: dict[str, Nested], path: str, depth: int) -> Iterator[Record]:
        for name, node in table.items():
            key = path + name
            self._charge(key, node, depth)
            if isinstance(node.value, dict) and node.value:
                yield from self._table(node.value, f"{key}/", depth + 1)
                continue
            if key in self._keys:
                raise Unreadable(f"two names give the same key {key!r}: rename one", node.line)
            self._keys.add(key)
            value = self._plain(node, depth)
            yield pair_record(
                key, value if isinstance(value, str) else json.dumps(value, ensure_ascii=False), node.line
            )

    def _plain(self, node: Nested, depth: int) -> object:
        value = node.value
        self._charge(
            value if isinstance(value, str) else "".join(value) if isinstance(value, dict) else "", node, depth
        )
        if isinstance(value, dict):
            return {name: self._plain(child, depth + 1) for name, child in value.items()}
        return value if isinstance(value, str) else [self._plain(child, depth + 1) for child in value]

    def _charge(self, text: str, node: Nested, depth: int) -> None:
        self._size_bytes += len(text.encode(errors="replace"))
        if depth > NESTING_MAX:
            raise Unreadable(_TOO_DEEP, node.line)
        if self._size_bytes > EXPANDED_BYTES_MAX:
            raise Unreadable(f"the document expands to more than {EXPANDED_BYTES_MAX >> 20} MiB", node.line)
