"""Type-checks the ablations against the code that they patch, because CI doesn't run their seeds.

    python -m tests.ablation_types    # all files tests/**/*ablations.py; `make check` runs it

Strict mypy finds stale attributes and calls. This module adds what it would miss:

- A patch must name an existing attribute, and its value must fit it. That also gives lambdas their parameter types.
- The names in `getattr`, `setattr`, `hasattr`, `delattr` and msgspec's `replace` must exist.
- What mypy can't check is an error: an attribute or a call of `Any`, and a computed name.

It shares the cache of `mypy raftkv`, and so must use the same options.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from mypy import build, nodes, types
from mypy.main import process_options
from mypy.plugin import FunctionSigContext, MethodSigContext, Plugin
from mypy.server.subexpr import get_subexpressions
from mypy.typevars import fill_typevars_with_any

SigContext = FunctionSigContext | MethodSigContext
SigHook = Callable[[SigContext], types.CallableType]

ANY = types.AnyType(types.TypeOfAny.special_form)
PATCHING = "tests/patching.py"
RETURNING = "tests.patching.returning"
PATCHERS = ("_pytest.monkeypatch.MonkeyPatch.setattr", "tests.patching.setting", RETURNING)
BY_NAME = ("builtins.getattr", "builtins.setattr", "builtins.hasattr", "builtins.delattr")
STRUCT_REPLACE = "msgspec.structs.replace"


class Patches(Plugin):
    """Gives each call of a patcher a signature whose third parameter has the type of the patched attribute."""

    def get_function_signature_hook(self, fullname: str) -> SigHook | None:
        return (lambda call: patcher_signature(call, fullname)) if fullname in PATCHERS else None

    get_method_signature_hook = get_function_signature_hook


def patcher_signature(call: SigContext, patcher: str) -> types.CallableType:
    expected = ANY if call.api.path == PATCHING else attribute_type(call)
    if patcher == RETURNING and expected is not ANY:
        if isinstance(expected, types.CallableType):
            expected = expected.ret_type
        else:
            call.api.fail("only a function can be replaced by one that returns a value", call.context)
    return call.default_signature.copy_modified(
        arg_types=[ANY, ANY, expected, ANY],
        arg_kinds=[nodes.ARG_POS, nodes.ARG_POS, nodes.ARG_POS, nodes.ARG_OPT],
        arg_names=[None, None, None, "raising"],
    )


def attribute_type(call: SigContext) -> types.Type:
    """Return the type that may replace the attribute which the first two arguments of the call name."""
    match call.context:
        case nodes.CallExpr(args=[nodes.RefExpr(node=nodes.MypyFile() as module), nodes.StrExpr(value=name), *_]):
            owner, symbol = module, module.names.get(name)
        case nodes.CallExpr(args=[nodes.RefExpr(node=nodes.TypeInfo() as cls), nodes.StrExpr(value=name), *_]):
            owner, symbol = cls, cls.get(name)
        case _:
            call.api.fail("a patch must name its class or module directly, and its attribute literally", call.context)
            return ANY
    if symbol is None:
        call.api.fail(f'"{owner.fullname}" has no attribute "{name}"', call.context)
        return ANY

    def member_of(receiver: nodes.Expression) -> types.Type:
        member = nodes.MemberExpr(receiver, name)
        member.set_line(call.context)
        return types.get_proper_type(call.api.get_expression_type(member))

    definition = symbol.node.func if isinstance(symbol.node, nodes.Decorator) else symbol.node
    is_function = isinstance(definition, nodes.FuncBase) and not definition.is_property
    if isinstance(owner, nodes.MypyFile):
        return as_called(types.get_proper_type(symbol.type)) if is_function else ANY
    if is_function:
        return as_called(member_of(call.context.args[0]))
    value = member_of(nodes.TempNode(fill_typevars_with_any(owner)))
    return types.UnionType([value, call.api.named_generic_type("builtins.property", [])])


def as_called(function: types.Type) -> types.Type:
    """Drop the names of the required positional parameters, which a replacement may choose freely."""
    if not isinstance(function, types.CallableType):
        return function
    parameters = zip(function.arg_names, function.arg_kinds, strict=True)
    return function.copy_modified(arg_names=[None if kind is nodes.ARG_POS else name for name, kind in parameters])


def unchecked(node: nodes.Expression, type_of: dict[nodes.Expression, types.Type]) -> Iterator[str]:
    """Yield what mypy accepts in this expression, although it is stale or could become so unnoticed."""

    def alternatives(value: nodes.Expression) -> list[types.Type]:
        known = [type_of[value]] if value in type_of else []
        return types.get_proper_types(types.flatten_nested_unions(known))

    def is_any(value: nodes.Expression) -> bool:
        return any(isinstance(each, types.AnyType) and not is_from_error(each) for each in alternatives(value))

    def missing(value: nodes.Expression, name: str | None) -> Iterator[str]:
        classes = [getattr(each, "partial_fallback", each) for each in alternatives(value)]
        if name is None:
            yield "a computed attribute name can't be checked; write it literally"
        elif not all(isinstance(each, types.Instance) and each.type.get(name) for each in classes):
            yield f'"{type_of[value]}" has no attribute "{name}"'

    match node:
        case nodes.MemberExpr(expr=receiver, name=name) if is_any(receiver):
            yield f'"{name}" is an attribute of Any, which can\'t be checked; annotate the object'
        case nodes.CallExpr(callee=callee) if is_any(callee) and not isinstance(callee, nodes.MemberExpr):
            yield "a call of Any can't be checked; annotate the function"
        case nodes.CallExpr(callee=nodes.RefExpr(fullname=function), args=[value, name, *_]) if function in BY_NAME:
            yield from missing(value, name.value if isinstance(name, nodes.StrExpr) else None)
        case nodes.CallExpr(callee=nodes.RefExpr(fullname=function), args=[value, *_]) if function == STRUCT_REPLACE:
            for field in node.arg_names[1:]:
                yield from missing(value, field)
        case nodes.CallExpr(callee=nodes.RefExpr(name="replace" | "_replace")) if nodes.ARG_STAR2 in node.arg_kinds:
            yield "computed field names can't be checked; write them literally"


def is_from_error(unknown: types.AnyType) -> bool:
    """Whether mypy has already reported why this type is unknown."""
    return (unknown.source_any or unknown).type_of_any == types.TypeOfAny.from_error


def problems(paths: list[str]) -> list[str]:
    """Return the error messages for these files."""
    sources, options = process_options([*paths, PATCHING])
    options.preserve_asts = options.export_types = True
    for source in sources:
        source.text = Path(source.path).read_text(encoding="utf-8")  # bypasses the cache, which has no expressions
    result = build.build(sources, options, extra_plugins=[Patches(options)])
    return result.errors + [
        f"{source.path}:{node.line}: error: {problem}"
        for source in sources
        for node in get_subexpressions(result.files[source.module])
        for problem in unchecked(node, result.types)
    ]


def ablation_files() -> list[str]:
    return sorted(str(path) for path in Path("tests").rglob("*ablations.py") if not path.name.startswith("test_"))


if __name__ == "__main__":
    gc.disable()
    files = sys.argv[1:] or ablation_files()
    found = problems(files)
    print("\n".join(found) or f"The ablations in {len(files)} files fit the code.")
    sys.exit(bool(found))
