"""Random commands for the comparison with a real Redis: right and wrong ones, alone, in scripts and in a MULTI."""

from __future__ import annotations

import random
from collections.abc import Iterator

WORDS = {
    "K": "a b c {t}d {t}e f",
    "V": "0 1 -7 0.1 1e3 10.5 abcabba cbabac ohmytext mynewtext " + "ab" * 30,
    "N": "0 1 2 3 7 8 9 17 100 -1 -2 -5 -100 x",
    "F": "0.1 0.2 -0.3 1 5.0e3 1e-20 1e30 17179869184.5 0x1.8p1 .5 inf nan 1e5000 1x",
    "B": "0 1 1 2",
    "D": "0 0 1 10 16 x",
    "U": "bit byte BIT x",
}
FORMS = """
set K V; set K V; set K V; set K V ex 100000; mset K V K V; get K; mget K K K; del K K; getdel K; incr K; append K V
persist K; exists K K; incrbyfloat K F; incrbyfloat K F; getrange K N N; substr K N N; setrange K N V; getbit K N
setbit K N B; bitcount K; bitcount K N; bitcount K N N; bitcount K N N U; lcs K K; lcs K K len; lcs K K idx
lcs K K idx minmatchlen N withmatchlen; lcs K K idx len; rename K K; renamenx K K; copy K K; copy K K replace
copy K K db D; copy K K replace db D; copy K K db; move K D; dbsize; keys a*; select 0; select 1; select 10
publish K V; spublish K V; pubsub numsub K; object nothing K
""".strip().replace("\n", "; ").split("; ")  # fmt: skip


def commands(rng: random.Random) -> Iterator[list[str]]:
    """Return one command, or a MULTI with its end."""
    if rng.random() < 0.01:
        yield [rng.choice(("flushdb", "flushdb", "flushall"))]
    elif rng.random() < 0.1:
        yield from [["watch", _word(rng, "K")]] * rng.randrange(2)
        yield ["multi"]
        yield from (_single(rng) for _ in range(rng.randrange(5)))
        yield [rng.choice(("exec", "exec", "exec", "discard"))]
    else:
        yield _single(rng)


def _word(rng: random.Random, form: str) -> str:
    return rng.choice(WORDS[form].split()) if form in WORDS else form


def _plain(rng: random.Random) -> list[str]:
    return [_word(rng, form) for form in rng.choice(FORMS).split()]


def _single(rng: random.Random) -> list[str]:
    if rng.random() < 0.7:
        return _plain(rng)
    keys = rng.sample(WORDS["K"].split(), rng.randrange(4))
    lines = ["local out = {}"]
    for _ in range(rng.randint(1, 5)):
        words = (f"KEYS[{keys.index(word) + 1}]" if word in keys else repr(word) for word in _plain(rng))
        lines.append(f"out[#out + 1] = redis.{rng.choice(('call', 'pcall', 'pcall'))}({', '.join(words)})")
    lines.append(rng.choice(("return out",) * 5 + ("error('enough')",)))
    return [rng.choice(("eval",) * 7 + ("eval_ro",)), "\n".join(lines), str(len(keys)), *keys]
