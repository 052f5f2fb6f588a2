"""The Tab key. At a key, it first lists one level of names in the background; typing must never wait for that.

Only Tab sends a request, with the user's own permissions. If it fails, the keys that the session has seen are offered.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from prompt_toolkit.completion import CompleteEvent, get_common_complete_suffix

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.options import NO_OPTIONS
from raftkv.cli.shell.completion import CANDIDATES_MAX, key_prefix
from raftkv.cli.shell.known import Known, Listing
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from prompt_toolkit.buffer import Buffer
    from prompt_toolkit.document import Document
    from prompt_toolkit.key_binding import KeyPressEvent

    from raftkv.cli.interpreter.command_table import CommandTable
    from raftkv.cli.interpreter.session import Session


class TabKey:
    """The key's handler in one shell. The prompt cancels a request when the line ends."""

    def __init__(self, table: CommandTable, known: Known, session: Session) -> None:
        self._table = table
        self._known = known
        self._session = session
        self._request: tuple[Document, asyncio.Task[None]] | None = None

    def __call__(self, event: KeyPressEvent) -> None:
        buffer, listing = event.current_buffer, self._known.listing
        document, menu = buffer.document, buffer.complete_state
        prefix = key_prefix(self._table, document.text_before_cursor)
        is_listed = listing is not None and listing.prefix == prefix
        is_choosing = menu is not None and menu.complete_index is not None
        # Keys that were typed ahead, such as Enter, have to find the word complete.
        if prefix is not None and not is_listed and not is_choosing and not event.key_processor.input_queue:
            if self._request is not None:
                asked, task = self._request
                if asked == document and not task.done():
                    return
                task.cancel()
            self._request = document, event.app.create_background_task(self._list(prefix, buffer, document))
        elif menu is not None:
            buffer.complete_next()
        else:
            _complete(buffer)

    async def _list(self, prefix: bytes, buffer: Buffer, document: Document) -> None:
        names: list[bytes] = []
        with suppress(RaftKVError, UsageError):
            names = await self._first_names(prefix)
        if buffer.document == document:  # otherwise the user has typed on
            self._known.listing = Listing(prefix, names)
            buffer.complete_state = None
            _complete(buffer)

    async def _first_names(self, prefix: bytes) -> list[bytes]:
        return [name async for name in self._session.kv(NO_OPTIONS).ls(prefix, limit=CANDIDATES_MAX)]


def _complete(buffer: Buffer) -> None:
    """Insert the only candidate, or what all candidates share, or else open the menu."""
    found = list(buffer.completer.get_completions(buffer.document, CompleteEvent(completion_requested=True)))
    if len(found) == 1:
        buffer.apply_completion(found[0])
    elif len(found) < CANDIDATES_MAX and (common := get_common_complete_suffix(buffer.document, found)):
        buffer.insert_text(common)
    else:
        buffer.start_completion()
