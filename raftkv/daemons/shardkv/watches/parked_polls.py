"""Watchers' polls that wait for a change, indexed by key or prefix so that a change finds its polls without a scan."""

from __future__ import annotations

from typing import Final, final

from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.protocol.replies.watches import PollQuery
from raftkv.protocol.requests.watches import WatchPoll

ITEM_BYTES: Final = 128
"""The estimated memory for one item of a poll's lists of shards."""


@final
class Poll:
    """A poll in progress. No record before position `skip_to` matches it; 0 if it hasn't read the history yet.

    Until `streams_until_s`, it may get interim replies with `credit` more changes.
    """

    __slots__ = (
        "client", "credit", "deadline_s", "is_prefetched", "query", "request_id", "size_bytes", "skip_to",
        "streams_until_s", "ticket", "users_num",
    )  # fmt: skip

    def __init__(
        self, client: ClientConnection, request_id: int, request: WatchPoll, now_s: float, users_num: int
    ) -> None:
        self.client = client
        self.request_id = request_id
        self.query = query = PollQuery(request)
        self.deadline_s = now_s + request.wait_ms / 1000
        self.users_num = users_num
        self.is_prefetched = False
        self.ticket = 0
        self.skip_to = 0
        self.credit = 0
        self.streams_until_s = now_s
        self.size_bytes = ITEM_BYTES * (len(query.offsets) + len(query.awaited))
        for _, after_key in query.unlisted:
            self.size_bytes += ITEM_BYTES + len(after_key or b"")


class ParkedPolls:
    """A set of polls. `count` and `size_bytes` are its totals."""

    def __init__(self) -> None:
        self.count = 0
        self.size_bytes = 0
        self._by_prefix: dict[bytes, dict[Poll, None]] = {}
        self.by_key: dict[bytes, dict[Poll, None]] = {}
        self._lengths: dict[int, int] = {}
        """How many prefixes in `_by_prefix` have each length."""

    def all(self) -> list[Poll]:
        return [poll for index in (self._by_prefix, self.by_key) for polls in index.values() for poll in polls]

    def matching(self, key: bytes) -> list[Poll]:
        """Return the polls that watch the key, or one of its prefixes."""
        found = list(self.by_key[key]) if key in self.by_key else []
        for length in list(self._lengths) if len(self._lengths) <= len(key) else list(range(len(key) + 1)):
            if length <= len(key):
                polls = self._by_prefix.get(key[:length])
                if polls is not None:
                    found.extend(polls)
        return found

    def add(self, poll: Poll) -> None:
        prefix, is_exact = poll.query.filter.prefix, poll.query.filter.is_exact
        index = self.by_key if is_exact else self._by_prefix
        polls = index.get(prefix)
        if polls is None:
            polls = index[prefix] = {}
            if not is_exact:
                self._lengths[len(prefix)] = self._lengths.get(len(prefix), 0) + 1
        polls[poll] = None
        self.count += 1
        self.size_bytes += poll.size_bytes

    def remove(self, poll: Poll) -> None:
        prefix, is_exact = poll.query.filter.prefix, poll.query.filter.is_exact
        index = self.by_key if is_exact else self._by_prefix
        polls = index[prefix]
        del polls[poll]
        self.count -= 1
        self.size_bytes -= poll.size_bytes
        if not polls:
            del index[prefix]
            if not is_exact:
                self._lengths[len(prefix)] -= 1
                if not self._lengths[len(prefix)]:
                    del self._lengths[len(prefix)]
