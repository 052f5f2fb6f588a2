"""Structure-aware mutations. msgpack and JSON are decoded in C, which gives the fuzzer no coverage to follow."""

import json
from contextlib import suppress

import msgpack

MSGPACK = msgpack.unpackb, msgpack.packb
JSON = json.loads, lambda value: json.dumps(value).encode()

NUMBERS = (-(2**63), -2, -1, 0, 1, 2, 16_383, 16_384, 2**31, 2**32, 2**62, 2**63, 2**64 - 1, 1.0, 0.5, 1e999)
OTHERS = (None, True, False, "", "a", "1", "../a", "\0", "é", "\udc80", b"", b"a", bytes(16), [], [[]], {}, {"a": 1})


def mutate_encoded(data, decode, encode, rng):
    """Return `data` with one item changed, added or removed; None if it can't be decoded or encoded."""
    with suppress(ValueError, TypeError, OverflowError, RecursionError):
        return encode(_mutate(decode(data), rng))


def _mutate(value, rng):
    if type(value) in (list, dict) and value and rng.random() < 0.97:
        keys = list(value) if type(value) is dict else range(len(value))
        (key,) = rng.choices(keys, [len(repr(value[key])) ** 0.5 for key in keys])
        chance = rng.random()
        if chance < 0.05:
            del value[key]
        elif chance < 0.1 and type(value) is list:
            value.insert(key + 1, rng.choice(value))
        else:
            value[key] = _mutate(value[key], rng)
        return value
    if type(value) is bytes and rng.random() < 0.9 and (inner := mutate_encoded(value, *MSGPACK, rng)):
        return inner
    if type(value) is int and rng.random() < 0.4:
        return rng.randrange(80)
    return rng.choice((*NUMBERS, *OTHERS, [value]))
