"""The prompt, which shows the program, the cluster, whether it is reachable, and the transaction state.

raftkv-kv local>
raftkv-kv staging>                      with --context staging
raftkv-kv prod (protected)>             with `protected = true` in the settings file
raftkv-kv 10.0.0.1:7000 (txn: 3)>       three operations so far
raftkv-kv 10.0.0.1:7000 (txn aborted)>  a command failed, or the transaction lost its locks; Commit or Abort ends it
raftkv-kv 10.0.0.1:7000?>               no controller responds; the ? disappears when one does
"""

from __future__ import annotations

from collections.abc import Callable

from prompt_toolkit.filters import Filter
from prompt_toolkit.formatted_text import StyleAndTextTuples
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent

from raftkv.cli.interpreter.session import Session


def prompt_pieces(session: Session, cluster: str, operations: int, connected: bool) -> StyleAndTextTuples:
    """Return the prompt in styled pieces. `operations` is the number of operations in the open transaction so far."""
    pieces: StyleAndTextTuples = [("class:prompt", f"{session.settings.program} {cluster}")]
    if not connected:
        pieces.append(("class:prompt.lost", "?"))
    if session.settings.is_protected:
        pieces.append(("class:prompt.protected", " (protected)"))
    if session.transaction is not None:
        phase = session.transaction.phase.value
        state = f": {operations}" if phase == "open" else f" {phase}"
        pieces.append(("class:prompt.transaction", f" (txn{state})"))
    pieces.append(("class:prompt", "> "))
    return pieces


def continuation(width: int, line_number: int, wrap_count: int) -> str:
    """Return what the prompt shows before each further line while a quote is open."""
    return "" if wrap_count else "… ".rjust(width)


def line_keys(is_open: Filter, is_line: Filter, tab: Callable[[KeyPressEvent], None]) -> KeyBindings:
    """Return the key bindings that differ from those of prompt_toolkit.

    Enter in an open quote adds a line end to the value, without indentation.
    """
    keys = KeyBindings()

    @keys.add("enter", filter=is_open)
    def _(event: KeyPressEvent) -> None:
        event.current_buffer.insert_text("\n")

    keys.add("tab", filter=is_line)(tab)
    return keys
