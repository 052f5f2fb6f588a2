"""Whatever comes over a connection, a decoder makes a message of it or raises the error that says it isn't one."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.protocol import messages
from raftkv.protocol.errors import BadVersion, Malformed
from raftkv.protocol.messages import Verb
from raftkv.protocol.raft_codec import RAFT_KINDS, decode_raft
from raftkv.protocol.replies import config, in_doubt
from raftkv.protocol.replies import migration as move_messages
from raftkv.protocol.replies import transactions as txn_messages
from tests.protocol.request_samples import decoded
from tests.protocol.strategies import values

DECODERS: list[Callable[[list[Any]], Any]] = [
    messages.decode_hello,
    messages.decode_refused,
    messages.decode_request,
    messages.decode_reply,
    config.decode_config_reply,
    txn_messages.decode_state_reply,
    in_doubt.decode_states_reply,
    txn_messages.decode_decide_reply,
    in_doubt.decode_resolve_reply,
    move_messages.decode_list_reply,
    move_messages.decode_page_reply,
    decode_raft,
    *[partial(decoded, verb) for verb in Verb],
]

WHOLE_FRAMES = (
    messages.decode_hello,
    messages.decode_refused,
    messages.decode_request,
    messages.decode_reply,
    decode_raft,
)
"""They get a frame as the parser gives it, which is never empty; the others get a part of one."""

BEGINNINGS: list[list[Any]] = [[], *([kind] for kind in (*range(12), *RAFT_KINDS)), [1, bytes(16)]]
"""Without a first item that it knows, a decoder looks no further."""


@pytest.mark.long
@given(beginning=st.sampled_from(BEGINNINGS), rest=st.lists(values, max_size=9))
@example(beginning=[0], rest=[0, [], 0])  # what can't be looked up in a table stands where the kind should
def test_any_array_gives_a_message_or_a_typed_error(beginning: list[Any], rest: list[Any]) -> None:
    """Every decoder gets each example, because generating one costs far more than decoding it."""
    for decode in DECODERS:
        if beginning or rest or decode not in WHOLE_FRAMES:
            with contextlib.suppress(Malformed, BadVersion):
                decode(copy.deepcopy([*beginning, *rest]))
