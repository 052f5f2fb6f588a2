"""The ASGI application. It routes a request, checks its sender, runs its handler, and sends the reply."""

from __future__ import annotations

import asyncio
import gc
import re
import traceback
from collections.abc import Awaitable, Callable, Collection
from contextlib import aclosing
from functools import lru_cache, partial

import msgspec
from starlette.convertors import PathConvertor, register_url_convertor
from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.routing import Route, Router
from starlette.types import Receive, Scope, Send

import raftkv
from raftkv.http import openapi, problems
from raftkv.http.decoding import decode_body, decode_query
from raftkv.http.exchange import PIECE_BYTES, LongReply, Quotas, Request, Stream, json_reply
from raftkv.http.logins import Login, Logins, credentials_in
from raftkv.http.messages import Failure, Health
from raftkv.http.operations import OPERATIONS, Operation
from raftkv.http.problems import Problem, problem_of
from raftkv.protocol.addresses import is_ip_address
from raftkv.protocol.runtime.meters import task_meter
from raftkv.protocol.security.expiry_watch import expiry_problem
from raftkv.protocol.security.https import Https

Serve = Callable[[Request, Send], Awaitable[None]]

_HOST = re.compile(r"(?:\[(.*)\]|([^:]*?)\.?)(?::\d*)?")


class _Rest(PathConvertor):
    regex = "(?s:.*)"  # a key may contain line breaks


register_url_convertor("rest", _Rest())


class Gateway:
    """Serves all operations. `hosts` are the names that `Host` may have, besides `localhost` and IP addresses."""

    def __init__(self, logins: Logins, hosts: Collection[str], tls: Https | None) -> None:
        self._logins = logins
        self._tls = tls
        self._hosts = {"localhost", *(host.lower().removesuffix(".") for host in hosts)}
        self._quotas = Quotas()
        paths: dict[str, dict[str, Serve]] = {}
        for each in OPERATIONS:
            for path in (f"{each.path}/{{key:rest}}", each.path) if each.has_key else (each.path,):
                paths.setdefault(path, {})[each.method] = partial(self._operate, each)
        paths["/v1/openapi.json"] = {"GET": self._describe}
        paths["/livez"] = {"GET": self._live}
        paths["/readyz"] = {"GET": self._ready}
        routes = [Route(path, _Endpoint(methods, self._quotas)) for path, methods in paths.items()]
        self.app = Router(routes, redirect_slashes=False, default=_Endpoint({}, self._quotas))

    async def _operate(self, operation: Operation, request: Request, send: Send) -> None:
        self._refuse_browsers(request.fields)
        if not operation.is_write and not operation.has_key:
            request.connection.cancel_on_close()
        async with await self._logins.get(credentials_in(request.fields.get(b"authorization"))) as login:
            await login.check()
            request.kv = login.kv
            task_meter.set(request)
            query = decode_query(request, operation)
            body = None
            if operation.method != "GET":
                body = await decode_body(request, operation)
                await login.check()  # the body may have taken a minute
            handler = operation.handler
            reply = await (handler(request, query, body) if operation.body else handler(request, query))
            if isinstance(reply, Stream):
                await _send_stream(request, reply, login, send)
            elif isinstance(reply, LongReply) or not request.connection.reply_at_once(reply):
                size = sum(map(len, _parts_of(reply)))  # a write holds its reply already, and must not be refused now
                request.hold(min(size, request.held_bytes) if operation.is_write else size)
                del body
                await _send(reply, send)

    def _refuse_browsers(self, fields: dict[bytes, bytes]) -> None:
        """A page can make its browser send requests to loopback, and with DNS rebinding read the replies, too."""
        if b"origin" in fields or fields.get(b"sec-fetch-site", b"none") != b"none":
            raise Problem("browser_refused", "the request comes from a web page, which may not use this gateway")
        name = _host_name(fields.get(b"host", b"localhost"))
        if name is not None and name not in self._hosts:
            raise Problem("unknown_host", f"unknown host {name!r}; add it to the gateway's --allow-host")

    async def _describe(self, request: Request, send: Send) -> None:
        self._refuse_browsers(request.fields)
        await _send(json_reply(openapi.document()), send)

    async def _live(self, request: Request, send: Send) -> None:
        await _send(json_reply(Health(ok=True)), send)

    async def _ready(self, request: Request, send: Send) -> None:
        """This accepts any `Host`, as load balancers need, so its error must not name the cluster's addresses."""
        if self._tls is not None and expiry_problem(self._tls.expiry):
            raise Problem("unavailable", "the certificate in --https-cert has expired; renew it")
        follower = self._logins.follower
        try:
            await follower.refresh()
        except raftkv.RaftKVError:
            raise Problem("unavailable", "the gateway can't reach the controllers; get a key to see why") from None
        if follower.refusal:
            raise Problem("unavailable", follower.refusal)
        await self._live(request, send)


class _Endpoint:
    """The ASGI application of one path. It replies to every error, so that uvicorn never logs a traceback."""

    def __init__(self, methods: dict[str, Serve], quotas: Quotas) -> None:
        self._methods = {**methods, "HEAD": methods["GET"]} if "GET" in methods else methods
        self._quotas = quotas

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive, self._quotas)
        try:
            if (reply := await self._serve(request, send)) is not None:
                request.hold(0)
                await _send(reply, send, is_last=False)
                if b"expect" not in request.fields:
                    await request.connection.discard_body()
                await _send_body(b"", send, is_last=True)
        finally:
            request.hold(0)

    async def _serve(self, request: Request, send: Send) -> Response | None:
        """Return the reply to an error. It may take a minute to send, so it must not keep the request's data alive."""
        try:
            await self._methods.get(request.method, self._refuse)(request, send)
        except (ClientDisconnect, asyncio.CancelledError):
            request.connection.abort()
        except Exception as error:
            problem = problem_of(error, is_write=request.method not in ("GET", "HEAD"))
            _clear_frames(error)  # they are in cycles, which only a full collection frees
            if b"expect" in request.fields:  # the client may or may not send the body that it has announced
                problem.headers["connection"] = "close"
            return Response(problem.encode(), problem.status, problem.headers, problems.MEDIA_TYPE)
        return None

    async def _refuse(self, request: Request, send: Send) -> None:
        if not self._methods:
            raise Problem("no_such_route", "no such route; keys are at /v1/kv/KEY, and /v1/openapi.json has the rest")
        allowed = ", ".join(self._methods)
        problem = Problem("method_not_allowed", f"{request.method} is not allowed here; use {allowed}")
        problem.headers["allow"] = allowed
        raise problem


def _clear_frames(error: Exception) -> None:
    """Free the variables of the functions that the error has ended. Python tracks only the frames of those.

    Requests share the errors of a poll or a connection, so before Python 3.13, `traceback.clear_frames` would close
    their suspended coroutines.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if gc.is_tracked(frame):
            frame.clear()


@lru_cache(maxsize=64)
def _host_name(header: bytes) -> str | None:
    """Return the name in a Host header, or None for an IP address, which can't be rebound."""
    text = header.decode("latin-1").lower()
    found = _HOST.fullmatch(text)
    name = text if found is None else found[1] or found[2] or ""
    return None if is_ip_address(name) else name


async def _send(reply: Response, send: Send, *, is_last: bool = True) -> None:
    await send({"type": "http.response.start", "status": reply.status_code, "headers": reply.raw_headers})
    *parts, last = _parts_of(reply)
    for part in parts:
        await _send_body(part, send, is_last=False)
    await _send_body(last, send, is_last=is_last)


def _parts_of(reply: Response) -> list[bytes]:
    return reply.parts if isinstance(reply, LongReply) else [bytes(reply.body)]


async def _send_body(body: bytes, send: Send, *, is_last: bool) -> None:
    for at in range(0, len(body) or 1, PIECE_BYTES):
        has_more = not is_last or at + PIECE_BYTES < len(body)
        await send({"type": "http.response.body", "body": body[at : at + PIECE_BYTES], "more_body": has_more})
        if at + PIECE_BYTES <= len(body):
            await asyncio.sleep(0)  # a fast reader never blocks, and a thousand would stall all other requests


async def _send_stream(request: Request, stream: Stream, login: Login, send: Send) -> None:
    headers = [(b"content-type", stream.media_type.encode()), (b"x-accel-buffering", b"no")]  # for nginx
    has_started = False
    try:
        async with aclosing(stream.chunks) as chunks:
            async for chunk in chunks:
                await login.check()
                if not has_started:
                    has_started = request.connection.is_streaming = True
                    await send({"type": "http.response.start", "status": 200, "headers": headers})
                if request.method == "HEAD":
                    break
                for part in chunk if sum(map(len, chunk)) > PIECE_BYTES else [b"".join(chunk)]:
                    await _send_body(part, send, is_last=False)
    except Exception as error:
        if not has_started:
            raise
        failure = Failure("problem", problem_of(error, is_write=False).details)
        _clear_frames(error)  # they hold unsent data, and the client may be stalled
        await _send_body(stream.frame(msgspec.json.encode(failure)), send, is_last=False)
        if stream.has_end:
            request.connection.close()
    await _send_body(b"", send, is_last=True)
