"""A mypy plugin that rejects an unknown TypedDict key in `record.get("key")` and `"key" in record`.

mypy itself checks only `record["key"]`, even if the TypedDict is final or closed. Optional fields of the status reply
(raftkv/protocol/replies/status.py) are read in the other two ways, where a misspelled one would count as absent.
"""

from collections.abc import Callable
from functools import partial

from mypy.nodes import StrExpr
from mypy.plugin import MethodContext, Plugin
from mypy.plugins.default import DefaultPlugin
from mypy.types import Type, TypedDictType, get_proper_type

Hook = Callable[[MethodContext], Type]


class TypedDictKeys(Plugin):
    def get_method_hook(self, fullname: str) -> Hook | None:
        if fullname not in ("typing.Mapping.get", "typing.Mapping.__contains__"):
            return None
        return partial(_check_key, DefaultPlugin(self.options).get_method_hook(fullname))


def _check_key(default_hook: Hook | None, call: MethodContext) -> Type:
    record, key = get_proper_type(call.type), next((arg for args in call.args for arg in args), None)
    if isinstance(record, TypedDictType) and isinstance(key, StrExpr) and key.value not in record.items:
        # mypy discards the errors of `__contains__`, and tries iteration instead. So bypass its error filters.
        errors = call.api.msg.errors
        filters, errors._watchers = errors._watchers, []
        call.api.msg.typeddict_key_not_found(record, key.value, key)
        errors._watchers = filters
    return call.default_return_type if default_hook is None else default_hook(call)


def plugin(version: str) -> type[Plugin]:
    return TypedDictKeys
