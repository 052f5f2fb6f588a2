"""Derives the OpenAPI 3.1 document from the table of operations, and from the types that decode the requests."""

from __future__ import annotations

from functools import cache
from typing import Any

import msgspec

import raftkv
from raftkv.http import problems, watches
from raftkv.http.messages import Health, ProblemDetails
from raftkv.http.operations import BYTES, JSON, OPERATIONS, Operation

Json = dict[str, Any]

_REFERENCE = "#/components/schemas/{name}"
_TEXT = {"type": "string"}
_TAGS = {**_TEXT, "pattern": r'^(\*|"[1-9][0-9]{0,17}"(, "[1-9][0-9]{0,17}")*)$'}
_HEALTH = {"livez": "Succeeds while the gateway runs.", "readyz": "Succeeds if the cluster's controllers answer."}


@cache
def document() -> Json:
    paths: dict[str, Json] = {}
    for each in OPERATIONS:
        for in_path in (True, False) if each.has_key else (False,):
            paths.setdefault(each.path + "/{key}" * in_path, {})[each.method.lower()] = _operation(each, in_path)
    for name, text in _HEALTH.items():
        responses = {"200": {"description": "OK", "content": {JSON: {"schema": _schema(Health)}}}, **_errors()}
        paths[f"/{name}"] = {"get": {"operationId": name, "summary": text, "security": [], "responses": responses}}
    named = [kind for each in OPERATIONS for kind in (each.body, *each.replies) if kind not in (None, bytes)]
    _, schemas = msgspec.json.schema_components([*named, Health, ProblemDetails], ref_template=_REFERENCE)
    return {
        "openapi": "3.1.0",
        "info": {"title": "RaftKV", "version": raftkv.__version__, "description": "See `raftkv manual http`."},
        "security": [{"basic": []}, {}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": {str(status): _error(status) for status in problems.STATUSES.values()},
            "securitySchemes": {"basic": {"type": "http", "scheme": "basic"}},
        },
    }


def _operation(operation: Operation, in_path: bool) -> Json:
    headers = {"If-Match": _TAGS, "If-None-Match": _TAGS} if operation.is_conditional else {}
    headers |= {"Last-Event-ID": _TEXT} if operation.handler is watches.watch else {}
    described: Json = {
        "operationId": operation.handler.__name__ + ("_by_query" if operation.has_key and not in_path else ""),
        "summary": operation.handler.__doc__,
        "parameters": [_parameter(field, in_path) for field in msgspec.structs.fields(operation.query)]
        + [{"name": name, "in": "header", "schema": schema} for name, schema in headers.items()],
        "responses": {**_successes(operation), **_errors()},
    }
    if operation.body is not None:
        content = {BYTES if operation.body is bytes else JSON: {"schema": _schema(operation.body)}}
        described["requestBody"] = {"required": operation.body is not bytes, "content": content}
    return described


def _parameter(field: msgspec.structs.FieldInfo, in_path: bool) -> Json:
    """A parameter is absent instead of null, and has bytes percent-encoded instead of in base64."""
    schema = msgspec.json.schema(field.type)
    schema = next(each for each in schema.get("anyOf", [schema]) if each["type"] != "null")
    schema.pop("contentEncoding", None)
    if isinstance(field.default, int):
        schema["default"] = field.default
    place = "path" if in_path and field.name == "key" else "query"
    return {"name": field.name, "in": place, "required": field.required, "schema": schema}


def _successes(operation: Operation) -> Json:
    if not operation.replies:
        return {"204": {"description": "Deleted"}}
    schemas = [_schema(kind) for kind in operation.replies]
    # OpenAPI 3.1 can't describe the items of a stream. Version 3.2 calls this `itemSchema`.
    media = {"schema": schemas[0]} if len(schemas) == 1 else {"x-item-schema": {"anyOf": schemas}}
    success: Json = {"description": "OK", "content": {operation.media_type: media}}
    if operation.is_conditional:
        success["headers"] = {
            "ETag": {"description": "The version, in quotes.", "required": True, "schema": _TEXT},
            "RaftKV-Version": {"description": "The version.", "required": True, "schema": {"type": "integer"}},
        }
    if operation.media_type != BYTES:
        return {"200": success}
    success["headers"]["RaftKV-TTL"] = {"description": "Seconds until the key expires.", "schema": {"type": "number"}}
    return {"200": success, "304": {"description": "The version matches If-None-Match."}}


def _errors() -> Json:
    return {str(status): {"$ref": f"#/components/responses/{status}"} for status in problems.STATUSES.values()}


def _error(status: int) -> Json:
    codes = ", ".join(code for code, each in problems.STATUSES.items() if each == status)
    return {"description": codes, "content": {problems.MEDIA_TYPE: {"schema": _schema(ProblemDetails)}}}


def _schema(kind: type) -> Json:
    return {"type": "string", "format": "binary"} if kind is bytes else {"$ref": _REFERENCE.format(name=kind.__name__)}
