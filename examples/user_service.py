#!/usr/bin/env python3
"""A FastAPI service that stores users: a unique index, paging and a rate limit. Any number of instances may run.

pip install fastapi uvicorn
raftkv local up
examples/user_service.py 8000 &
curl -X PUT localhost:8000/users/ann -H 'Content-Type: application/json' -d '{"email": "ann@example.org"}'
curl 'localhost:8000/users?limit=10'

The keys are user/NAME (the user as JSON), email/ADDRESS (the name of its owner), and rate/IP (a counter).
"""

import logging
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from http import HTTPStatus
from typing import Annotated

import uvicorn
from fastapi import APIRouter, Depends, FastAPI, HTTPException, Path, Query, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, StringConstraints

import raftkv

REQUESTS_MAX = 100
WINDOW = timedelta(minutes=1)
HEALTH_TIMEOUT_S = 2.0

log = logging.getLogger("user_service")


class Profile(BaseModel):
    email: Annotated[str, StringConstraints(to_lower=True, max_length=254, pattern=r"^[^@\s]+@[^@\s]+$")]


class User(Profile):
    name: str


class Page(BaseModel):
    users: list[User]
    next: str | None
    """Pass this as `after` to get the next page."""


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with raftkv.connect_async() as app.state.kv:  # one client serves all requests
        yield


async def store(request: Request) -> raftkv.RaftKV:
    kv: raftkv.RaftKV = request.app.state.kv
    return kv


Store = Annotated[raftkv.RaftKV, Depends(store)]
Name = Annotated[str, Path(pattern=r"^[a-z0-9_-]{1,64}$")]


async def limit_rate(request: Request, kv: Store) -> None:
    """A fixed window: the first request creates the counter with its TTL, and later ones leave the TTL alone."""
    caller = request.client.host if request.client else "local"
    if await kv.incr(f"rate/{caller}", ttl_s=WINDOW) > REQUESTS_MAX:
        raise HTTPException(HTTPStatus.TOO_MANY_REQUESTS, headers={"Retry-After": str(WINDOW.seconds)})


users = APIRouter(prefix="/users", dependencies=[Depends(limit_rate)])


@users.put("/{name}")
async def put_user(name: Name, profile: Profile, kv: Store) -> User:
    """Create or change a user. This is idempotent, so a caller may repeat it after any error."""
    user = User(name=name, email=profile.email)

    async def write(txn: raftkv.Transaction) -> None:
        found = await txn.get_many([f"user/{name}", f"email/{user.email}"])
        if (owner := found.get(f"email/{user.email}")) and owner.text != name:
            raise HTTPException(HTTPStatus.CONFLICT, "another user has this email address")
        if old := found.get(f"user/{name}"):
            await txn.delete(f"email/{old.json()['email']}")
        await txn.put(f"email/{user.email}", name)
        await txn.put(f"user/{name}", user.model_dump_json())

    await kv.run_transaction(write)  # of two callers that claim an address, one is retried, and then sees the owner
    return user


@users.get("/{name}")
async def get_user(name: Name, kv: Store) -> User:
    if (found := await kv.get(f"user/{name}")) is None:
        raise HTTPException(HTTPStatus.NOT_FOUND)
    return User(**found.json())


@users.delete("/{name}", status_code=HTTPStatus.NO_CONTENT)
async def delete_user(name: Name, kv: Store) -> None:
    async def delete(txn: raftkv.Transaction) -> None:
        if found := await txn.get(f"user/{name}"):
            await txn.delete(f"email/{found.json()['email']}")
            await txn.delete(f"user/{name}")

    await kv.run_transaction(delete)


@users.get("")
async def list_users(
    kv: Store, after: Annotated[str, Query(max_length=64)] = "", limit: Annotated[int, Query(ge=1, le=100)] = 20
) -> Page:
    """The cursor is a name, not an offset, so concurrent changes never make a page repeat or skip another user."""
    found = [User(**value.json()) async for _, value in kv.scan("user/", after=f"user/{after}", limit=limit + 1)]
    return Page(users=found[:limit], next=found[limit - 1].name if len(found) > limit else None)


app = FastAPI(lifespan=lifespan)
app.include_router(users)


@app.get("/health")
async def health(kv: Store) -> bool:
    return await kv.with_timeout(HEALTH_TIMEOUT_S).ping()


@app.exception_handler(raftkv.RaftKVError)
async def unavailable(request: Request, error: raftkv.RaftKVError) -> JSONResponse:
    """The SDK has retried already. The error names keys and servers, so only the log gets it."""
    log.error("%s", error)
    return JSONResponse({"detail": "the store is unavailable; try again"}, HTTPStatus.SERVICE_UNAVAILABLE)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    logging.getLogger("raftkv").setLevel(logging.DEBUG)  # shows retries and conflicts
    uvicorn.run(app, port=int(sys.argv[1]) if len(sys.argv) > 1 else 8000)
