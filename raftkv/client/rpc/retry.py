"""The retry policy: whether to retry a failed attempt, and what to tell the application if the request fails.

A client that gets no reply to a write can't tell whether the request was lost or only its reply. It must retry to
survive a failover, but the write must not be applied twice, and must never be reported as failed if it may have been
applied. The servers prevent the former: all attempts carry the same client ID and sequence number (`sessions.py`). This
module prevents the latter.

For example, a client calls `incr("visits")` on a group with the replicas A, B and C:

    attempt  replica  what happens                                        result          `Call.unknown`
    1        A        The leader replicates the write, and then crashes.  ConnectionLost  true
    2        B        The election is still in progress.                  NotLeader       true
    3        C        The new leader has applied the write of attempt 1.  the new value

C recognizes the sequence number, and returns the first attempt's result without incrementing again. Now suppose that
the deadline passes after attempt 2. NotLeader is a definite error, but it only proves that attempt 2 had no effect, so
the application gets OutcomeUnknown. If A had refused the connection instead, no attempt could have been applied, and
the application would get Timeout.

`judge` applies these rules in order, using the attributes of the error's class (`protocol/errors.py`):

1. A `final` error, such as CasMismatch, was logged as the request's reply. It holds for all attempts, and is raised.
2. An error that isn't `definite` makes the outcome of a write unknown, for all later attempts too. A read has no
   effect, so its outcome is never unknown.
3. Unless the error's `retry` policy is "never", the client retries: at the same replica, at another one, or after
   refreshing the shard map.
4. Otherwise the error is raised, or OutcomeUnknown if the outcome is unknown.

Retries back off exponentially, with jitter, but a redirect to an untried replica is followed at once. When the deadline
passes, `Call.deadline_error` chooses the error. This module never does I/O: it decides, and `calls.py` acts.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from typing import Any, Literal, NamedTuple, TypeVar

from raftkv.client.rpc.deadlines import bounded_s, task_deadline
from raftkv.client.rpc.direct import LOCKED_ATTEMPT_S, FirstAttempt, attempt_timeout_s
from raftkv.protocol.error_details import Details, Tried
from raftkv.protocol.errors import (
    Busy,
    ConnectFailed,
    HandshakeRefused,
    Locked,
    NoAnswer,
    NotAuthenticated,
    NotLeader,
    OutcomeUnknown,
    RaftKVError,
    Timeout,
    TlsRefused,
    Unavailable,
    show,
)
from raftkv.protocol.transport.channel import OutdatedServer

BACKOFF_S_MIN = 0.02
BACKOFF_S_MAX = 0.25
"""The longest backoff. It is short, so that a new leader, which is elected within a second, is found quickly."""

ATTEMPT_S_MIN = 0.02
"""With less time than this left there is no further attempt."""

TRIED_TEXT_MAX = 80
"""The maximum length of an error's text about each address that was tried."""

T = TypeVar("T")

Step = Literal["raise", "same", "redirect", "refresh"]


class Verdict(NamedTuple):
    """The decision after a failed attempt. `error` is what to raise; only the step 'raise' has one."""

    step: Step
    error: RaftKVError | None
    unknown: bool
    """Whether an attempt so far may have applied, or may still apply."""


def judge(error: RaftKVError, *, is_write: bool, unknown: bool, what: str) -> Verdict:
    """Decide how to continue after an attempt that failed with `error`.

    `unknown` says that an earlier attempt may have applied, and `what` is what errors call the request.
    """
    if error.final:
        return Verdict("raise", error, False)
    unknown = is_write and (unknown or not error.definite)
    if error.retry != "never":
        return Verdict(error.retry, None, unknown)
    if unknown:
        return Verdict("raise", _unknown_after(error, what), True)
    return Verdict("raise", error, False)


def _unknown_after(last_error: RaftKVError, what: str) -> OutcomeUnknown:
    """Return the error for a write that an earlier attempt may have applied.

    `last_error` is the error after which no further attempt is made.
    """
    problem = f"last error: {last_error}"
    return OutcomeUnknown(f"{what} ({problem})", details=Details(problem=problem))


class Call:
    """One request of the application, over all its attempts.

    For error messages:

        name, key          what the request is called in errors
        command            the corresponding CLI command
        tried              how the last attempt at each address ended

    The state of a write:

        unknown            an earlier attempt may have applied, or may still apply
        in_flight          an attempt has been sent, and has no outcome yet
        first              an attempt that was made on a blocking socket, and hasn't been judged yet

    Addresses and connections to avoid:

        visited            tried since the last backoff
        refused            the wrong node answered, or it refused the TLS or login (`denial`)
        all_refused        all known addresses of a group are in `refused`; the group may have moved
        unreached          the last attempt could not connect, or timed out
        dead_connection_s  when a connection was last aborted because no reply arrived on it

    Groups, 0 for none:

        asked_gid          the target of the last attempt
        silent_gid         the same, if none of its replicas could be reached

    The request ends at `deadline`, in loop time, or earlier at its caller's `task_deadline`.
    """

    __slots__ = (
        "_rng",
        "all_refused",
        "asked_gid",
        "backoff_s",
        "command",
        "dead_connection_s",
        "deadline",
        "denial",
        "first",
        "has_hashes",
        "in_flight",
        "is_search",
        "is_write",
        "key",
        "last_error",
        "name",
        "on_interim",
        "refused",
        "revocation",
        "silence_s",
        "silent_gid",
        "task_deadline",
        "timed_out_attempts",
        "timeout_s",
        "transfer_s",
        "tried",
        "unknown",
        "unreached",
        "visited",
        "wait_s",
    )

    def __init__(
        self,
        name: str,
        key: bytes | None,
        *,
        is_write: bool,
        now: float,
        timeout_s: float,
        rng: random.Random,
        command: str | None = None,
    ) -> None:
        self.name = name
        self.key = key
        self.command = name if command is None else command
        self.is_write = is_write
        self.task_deadline = task_deadline()
        self.timeout_s = timeout_s if self.task_deadline is None else bounded_s(timeout_s, now)
        self.deadline = now + self.timeout_s
        self.has_hashes = False
        """Whether the request or its reply contains hashes of secrets."""
        self.unknown = False
        self.in_flight = False
        self.first: FirstAttempt | None = None
        self.last_error: RaftKVError | None = None
        self.tried: dict[str, Tried] = {}
        self.visited: set[str] = set()
        self.refused: set[str] = set()
        self.denial: HandshakeRefused | None = None
        self.revocation: NotAuthenticated | None = None
        """The refusal to report if the deadline passes while the pool waits for a new secret."""
        self.all_refused = False
        self.unreached: set[str] = set()
        self.timed_out_attempts = 0
        self.wait_s = 0.0
        """How long the server may hold an attempt on purpose, as it does with a long poll."""
        self.transfer_s = 0.0
        """How long a large reply that keeps arriving may continue past the deadline."""
        self.on_interim: Callable[[Any], None] | None = None
        """Gets the body of each interim reply to an attempt."""
        self.dead_connection_s = -math.inf
        self.silence_s = 0.0
        """How long a connection must be silent before it is aborted, if that is longer than an attempt."""
        self.is_search = False
        """A search grants `silence_s` only to a connection that other requests are using."""
        self.asked_gid = 0
        self.silent_gid = 0
        self.backoff_s = BACKOFF_S_MIN
        self._rng = rng

    @property
    def what(self) -> str:
        return f"{self.name} {show(self.key)}" if self.key is not None else self.name

    @property
    def may_have_applied(self) -> bool:
        """Whether the write may have applied, or may still apply, if the request were stopped now."""
        return self.is_write and (self.unknown or self.in_flight)

    def attempt_s(self, now: float) -> float:
        """Return how long the next attempt may wait for its answer, in seconds."""
        timeout_s = attempt_timeout_s(self.timeout_s, self.is_write) * (2.0 if self.timed_out_attempts else 1.0)
        return min(timeout_s + self.wait_s, self.deadline - now)

    def has_time(self, now: float) -> bool:
        """Whether there is time for another attempt.

        An attempt that isn't answered in time would only make a known outcome unknown. After the answer that a key is
        locked, the next attempt may take as long as a group waits for a lock.
        """
        if self.task_deadline is not None and now >= self.task_deadline.deadline_s:
            return False
        if self.last_error is None or self.unknown:
            return now < self.deadline
        needed_s = LOCKED_ATTEMPT_S if type(self.last_error) is Locked else ATTEMPT_S_MIN
        return now + needed_s < self.deadline

    def judge(self, error: RaftKVError, address: str) -> Step:
        """Record a failed attempt. Return the next step, or raise the error that the application gets."""
        self.last_error = error.with_traceback(None)  # or a cycle keeps the frame, and with it the later reply
        self.note_tried(address, error)
        if type(error) is NoAnswer:
            self.timed_out_attempts += 1
        if not isinstance(error, ConnectFailed):
            self.revocation = None
        elif isinstance(error.__cause__, NotAuthenticated):
            self.revocation = error.__cause__
        if isinstance(error, (ConnectFailed, NoAnswer)):
            self.unreached.add(address)
        else:
            self.unreached.discard(address)
            self.silent_gid = 0
        verdict = judge(error, is_write=self.is_write, unknown=self.unknown, what=self.what)
        self.unknown = verdict.unknown
        self.in_flight = False
        if verdict.error is not None:
            raise verdict.error
        return verdict.step

    def judge_final(self, error: RaftKVError) -> RaftKVError:
        """Return the error for the application, after an `error` that makes any further attempt useless."""
        return _unknown_after(error, self.what) if self.unknown else error

    def note_tried(self, address: str, error: RaftKVError) -> None:
        """Record how the last attempt at `address` ended, for the final error message."""
        is_refused = isinstance(error, ConnectFailed) and error.is_refused
        self.tried[address] = Tried(address, brief(error), is_refused)

    def subrequest(self, name: str) -> Call:
        """Return a request whose answer this one needs, such as that for the shard map. It has the same deadline."""
        now = self.deadline - self.timeout_s
        call = Call(name, None, is_write=False, now=now, timeout_s=self.timeout_s, rng=self._rng)
        call.silence_s, call.is_search = self.silence_s, self.is_search
        return call

    def next_backoff_s(self) -> float:
        """Return the next pause between attempts, in seconds.

        The backoff is exponential. Jitter subtracts up to half of it, so that clients don't retry in lockstep.
        """
        pause_s = self.backoff_s * (0.5 + self._rng.random() / 2)
        self.backoff_s = min(2 * self.backoff_s, BACKOFF_S_MAX)
        return pause_s

    async def before_deadline(self, awaited: Awaitable[T], problem: str) -> T:
        """Return the result of `awaited`; raise `deadline_error(problem)` if the deadline passes first."""
        try:
            async with asyncio.timeout_at(self.deadline):
                return await awaited
        except TimeoutError:
            raise self.deadline_error(problem) from None

    def unavailable(self, problem: str) -> Unavailable:
        """Return the error for a request that no server can execute, and that definitely was not executed."""
        return Unavailable(f"{self.what}: {problem}", details=self._details(problem))

    def timed_out(self, problem: str) -> Timeout:
        """Return the error for a request that definitely was not executed before the deadline."""
        return Timeout(f"{self.what}: {problem}", details=self._details(problem))

    def deadline_error(self, problem: str, sought: Literal["controllers", "replicas"] = "replicas") -> RaftKVError:
        """Return the error for a request whose deadline has passed.

        `problem` says why there is no result, for instance 'no leader of group 2 answered'. `sought` says who didn't
        answer: the controllers, or the replicas of a group. If no replica of the shard's own group could be reached,
        the error names that group instead.
        """
        if self.revocation is not None and not self.in_flight:
            return self.judge_final(self.revocation)
        tried = tuple(self.tried.values())
        advice = ""
        if not self.may_have_applied and is_uninitialized(tried):
            problem = f"{tried[0].ending} once all nodes in --join are running (tried {', '.join(self.tried)})"
            return Timeout(f"{self.what}: {problem}", details=self._details(problem)._replace(tried=tried))
        if self.silent_gid:
            problem, sought = f"no replica of group {self.silent_gid} answered", "replicas"
            advice = ": start a majority of them again"
        problem = f"{problem} within {round(self.timeout_s, 2):g} s{advice}"
        if tried:
            problem += f"; tried {', '.join(f'{one.address} ({one.ending})' for one in tried)}"
        details = self._details(problem)._replace(tried=tried, sought=sought, advises_majority=bool(advice))
        if self.may_have_applied:
            return OutcomeUnknown(f"{self.what} ({problem})", details=details)
        if isinstance(self.last_error, (Busy, Locked)):
            return self.last_error
        return Timeout(f"{self.what}: {problem}", details=details)

    def _details(self, problem: str) -> Details:
        return Details(self.command, self.key, problem)


def is_uninitialized(tried: tuple[Tried, ...]) -> bool:
    """Whether all addresses are nodes that wait for `init`. One such node may just have lost its disk."""
    from raftkv.protocol.replies.nodes import NOT_INITIALIZED

    return bool(tried) and all(one.ending == NOT_INITIALIZED for one in tried)


def brief(error: RaftKVError) -> str:
    """Return a short description of how an attempt failed."""
    if isinstance(error, NotLeader):
        return "not the leader"
    if isinstance(error, NoAnswer):
        return "no answer"
    if isinstance(error, OutdatedServer):
        return f"release {error.release} is too old; see `raftkv manual upgrades`"
    if isinstance(error, ConnectFailed):
        text = error.problem
    else:
        text = error.reason if isinstance(error, TlsRefused) else str(error)
    return text if len(text) <= TRIED_TEXT_MAX else text[: TRIED_TEXT_MAX - 1] + "…"
