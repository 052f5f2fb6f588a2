"""The prompt, which shows the program, the cluster, whether it is reachable, and the transaction state.

raftkv-kv local>
raftkv-kv 10.0.0.1:7000 (txn: 3)>       three operations so far
raftkv-kv 10.0.0.1:7000 (txn aborted)>  a command failed, or the transaction lost its locks; Commit or Abort ends it
raftkv-kv 10.0.0.1:7000?>               no controller responds; the ? disappears when one does
"""

from __future__ import annotations

from collections.abc import Sequence

from prompt_toolkit.completion import CompleteEvent, get_common_complete_suffix
from prompt_toolkit.filters import Filter
from prompt_toolkit.formatted_text import StyleAndTextTuples
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent

from raftkv.cli.session import Session
from raftkv.client.settings import local_controllers

LOCAL = "local"


def cluster_name(controllers: Sequence[str]) -> str:
    """Return what the prompt calls the cluster: `local`, or the address of the first controller.

    `local` is the cluster that is found without --controllers. If no controllers are known, the name is empty.
    """
    if not controllers:
        return ""
    return LOCAL if tuple(controllers) == local_controllers() else controllers[0]


def prompt_pieces(session: Session, cluster: str, operations: int, connected: bool) -> StyleAndTextTuples:
    """Return the prompt in styled pieces. `operations` is the number of operations in the open transaction so far."""
    pieces: StyleAndTextTuples = [("class:prompt", f"{session.settings.program} {cluster}")]
    if not connected:
        pieces.append(("class:prompt.lost", "?"))
    if session.transaction is not None:
        phase = session.transaction.phase.value
        state = f": {operations}" if phase == "open" else f" {phase}"
        pieces.append(("class:prompt.transaction", f" (txn{state})"))
    pieces.append(("class:prompt", "> "))
    return pieces


def continuation(width: int, line_number: int, wrap_count: int) -> str:
    """Return what the prompt shows before each further line while a quote is open."""
    return "" if wrap_count else "… ".rjust(width)


def line_keys(is_open: Filter, is_line: Filter) -> KeyBindings:
    """Return the key bindings that differ from those of prompt_toolkit.

    Enter in an open quote adds a line end to the value, without indentation. Tab completes at once, not in a later turn
    of the event loop: an Enter right behind it has to find the word complete.
    """
    keys = KeyBindings()

    @keys.add("enter", filter=is_open)
    def _(event: KeyPressEvent) -> None:
        event.current_buffer.insert_text("\n")

    @keys.add("tab", filter=is_line)
    def _(event: KeyPressEvent) -> None:
        buffer = event.current_buffer
        if buffer.complete_state is not None:
            buffer.complete_next()
            return
        asked = CompleteEvent(completion_requested=True)
        found = list(buffer.completer.get_completions(buffer.document, asked))
        if len(found) == 1:
            buffer.apply_completion(found[0])
        elif common := get_common_complete_suffix(buffer.document, found):
            buffer.insert_text(common)
        else:
            buffer.start_completion()

    return keys
