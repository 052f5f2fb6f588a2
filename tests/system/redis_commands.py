"""Random commands for the comparison with a real Redis: right and wrong ones, alone, in scripts and in a MULTI."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence


def _forms(text: str) -> list[str]:
    return text.strip().replace("\n", "; ").split("; ")


WORDS = {
    "K": "a b c {t}d {t}e f",
    "V": "0 1 -7 0.1 1e3 10.5 abcabba cbabac ohmytext mynewtext " + "ab" * 30,
    "N": "0 1 2 3 7 8 9 17 100 -1 -2 -5 -100 x",
    "F": "0.1 0.2 -0.3 1 5.0e3 1e-20 1e30 17179869184.5 0x1.8p1 .5 inf nan 1e5000 1x",
    "O": "0 1 2 3 7 8 9 17 100 -1 x",
    "B": "0 1 1 2",
    "D": "0 0 1 10 16 x",
    "U": "bit byte BIT x",
    "INT": "u1 u4 u8 u8 u16 u31 u63 i1 i5 i8 i8 i16 i33 i63 i64 i64 u64 I8",
    "AT": "0 0 0 1 3 7 8 13 100 #0 #1 #2 #9 #-1",
    "BY": "0 1 -1 7 100 127 128 -128 -129 255 256 70000 4611686018427387904 -4611686018427387904 9223372036854775807 x",
    "OVER": "wrap sat SAT sat fail FAIL x",
}
FORMS = _forms("""
set K V; set K V; set K V; set K V ex 100000; mset K V K V; get K; mget K K K; del K K; getdel K; incr K; append K V
persist K; exists K K; incrbyfloat K F; incrbyfloat K F; getrange K N N; substr K N N; setrange K O V; getbit K N
setbit K N B; bitcount K; bitcount K N; bitcount K N N; bitcount K N N U; lcs K K; lcs K K len; lcs K K idx
lcs K K idx minmatchlen N withmatchlen; lcs K K idx len; rename K K; renamenx K K; copy K K; copy K K replace
copy K K db D; copy K K replace db D; copy K K db; move K D; dbsize; keys a*; select 0; select 1; select 10
publish K V; spublish K V; pubsub numsub K; object nothing K
bitfield K set INT AT BY get INT AT; bitfield K overflow OVER incrby INT AT BY incrby INT AT BY
bitfield K incrby INT AT BY overflow OVER set INT AT BY; bitfield K get INT AT overflow OVER
bitfield_ro K get INT AT; bitfield_ro K set INT AT BY
""")  # fmt: skip

TYPED_KEYS = {"H": "h {t}h", "L": "l {t}l l2", "S": "s {t}s s2", "Z": "z {t}z", "X": "x {t}x"}
COLLECTION_WORDS = {
    **WORDS,
    **TYPED_KEYS,
    "K": " ".join([*TYPED_KEYS.values(), "a"]),
    "M": "a b c d ab 0 1 2 -7 10 007 0.5 9223372036854775807",
    "N": WORDS["N"] + " 0 1 -1 -1 2 9223372036854775807 -9223372036854775807",
    "COUNT": "0 1 2 3 50 -1 -3 x",
    "SCORE": "0 1 1 2 3 -1 2.5 0.1 1e100 1e-7 123456789012345678901 inf -inf +inf nan 0x10 1e400 x",
    "BOUND": "-inf -inf +inf +inf (-inf (inf 0 1 (1 2 (2.5 3 1e100 ( nan x",
    "LEX": "- - + + [a (a [ab (b [c [0 (10 [ ( x",
    "END": "left right LEFT RIGHT left right up",
    "FLAG": "nx xx gt lt ch incr",
    "ID": "0 0-0 0-1 1 1-1 2-0 2-5 3 5-5 9-1 1-x -",
    "AFTER": "0 0-1 1-1 2-0 3 9-1",
    "NEW": "0-* 1-* 2-* 3-* 5-* 9-* 9-* 0-0 2-5 5-5 7 x",
    "EDGE": "- - + + 0 1 (1 2-0 (2-5 3 9-1 (0-0 (- x",
    "TYPE": "string hash list set zset stream ZSET nothing",
    "WHEN": "nx xx",
}
COLLECTION_FORMS = _forms("""
hset H M V; hset H M M M V; hmset H M V M M; hsetnx H M V; hdel H M; hdel H M M M; hincrby H M N; hincrbyfloat H M F
hget H M; hmget H M M M; hexists H M; hstrlen H M; hgetall H; hkeys H; hvals H; hlen H
hrandfield H; hrandfield H COUNT; hrandfield H COUNT withvalues
sadd S M; sadd S M M M; sadd S M M M M M; srem S M M; sismember S M; smismember S M M; smembers S; scard S; smove S S M
srandmember S; srandmember S COUNT; spop S 0; spop S -1; spop S 100000; sinter S S; sunion S S S; sdiff S S; sdiff S S S
sinterstore S S S; sunionstore S S S; sdiffstore S S S; sintercard 2 S S; sintercard B S S limit N; sinter S
lpush L M; rpush L M M M; lpush L M M M M; lpushx L M; rpushx L M M; lpop L; rpop L; lpop L COUNT; rpop L COUNT
lset L N M; linsert L before M M; linsert L AFTER M M; lrem L N M; ltrim L N N; ltrim L 1 -2; lrange L N N
lrange L 0 -1; lindex L N; llen L; lpos L M; lpos L M rank N; lpos L M count N rank N; lpos L M maxlen N count N
lmove L L END END; rpoplpush L L
zadd Z SCORE M; zadd Z 1 M 2 M SCORE M; zadd Z FLAG SCORE M; zadd Z FLAG FLAG SCORE M; zadd Z FLAG ch SCORE M SCORE M
zincrby Z SCORE M; zrem Z M M; zpopmin Z; zpopmax Z; zpopmin Z COUNT; zpopmax Z COUNT; zscore Z M; zmscore Z M M
zremrangebyrank Z N N; zremrangebyscore Z BOUND BOUND; zcount Z BOUND BOUND; zrank Z M; zrevrank Z M; zcard Z
zrange Z N N; zrange Z 0 -1 withscores; zrange Z N N rev withscores; zrange Z N N limit N N; zrevrange Z N N withscores
zrange Z BOUND BOUND byscore limit N N; zrange Z BOUND BOUND rev byscore withscores; zrangebyscore Z BOUND BOUND
zrangebyscore Z BOUND BOUND withscores limit N N; zrevrangebyscore Z BOUND BOUND limit N N
zrandmember Z; zrandmember Z COUNT; zrandmember Z COUNT withscores
zadd lex 0 M 0 M 0 M; zrangebylex lex LEX LEX; zrevrangebylex lex LEX LEX limit N N; zlexcount lex LEX LEX
zrange lex LEX LEX bylex rev; zrange lex LEX LEX bylex limit N N; zremrangebylex lex LEX LEX
xadd X NEW M V; xadd X NEW M V M V; xadd X nomkstream NEW M V; xadd X maxlen N NEW M V; xadd X minid = ID NEW M V
xtrim X maxlen N; xtrim X minid ID; xtrim X maxlen = N limit N; xdel X ID; xdel X ID ID; xlen X; xrange X EDGE EDGE
xrange X - + count N; xrevrange X EDGE EDGE count N; xread streams X AFTER
xread count N streams X X AFTER AFTER; xread streams X $
type K; exists K K; del K; unlink K K; touch K; expire K 100000; expire K 100000 WHEN; pexpire K -1; persist K
persist K; rename K K; renamenx K K; copy K K; copy K K replace; copy K K replace db D; move K D; dbsize; keys *
scan 0 count 1000 type TYPE
""")  # fmt: skip
STRING_FORMS = FORMS + _forms("""
set K V WHEN; set K V get; set K V WHEN get; set K V keepttl; setnx K V; setex K 100000 V; getset K V; msetnx K V K V
strlen K; getex K; getex K persist; getex K ex 100000; getex K ex N0; decrby K N
""")  # fmt: skip
BLOCKING_FORMS = _forms("""
blpop L 0.001; brpop L L 0.001; blmove L L END END 0.001; brpoplpush L L 0.001; bzpopmin Z 0.001; bzpopmax Z Z 0.001
xread count 900 block 1 streams X AFTER; xread block 1 count 900 streams X X $ AFTER; blpop L -1; bzpopmin Z x
""")  # fmt: skip

UNORDERED = frozenset(("hgetall", "hkeys", "hvals", "smembers", "sinter", "sunion", "sdiff", "spop", "keys", "scan"))
SAMPLES = frozenset(("hrandfield", "srandmember", "zrandmember"))
"""Only the shape of their replies can be compared."""

LARGE = 1_200
"""How many long members make a tree of three levels."""

_SCAN_ALL = """
local cursor, found = '0', {}
repeat
    local page = redis.call(ARGV[1], KEYS[1], cursor, 'count', 90, 'match', ARGV[2])
    cursor = page[1]
    for _, item in ipairs(page[2]) do found[#found + 1] = item end
until cursor == '0'
table.sort(found)
return found
"""


class Commands:
    """Makes commands on strings."""

    words = WORDS
    forms: Sequence[str] = FORMS
    depths: tuple[int, ...] = (1, 1, 8)
    """How many results of `take` a pipeline may have."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng

    def take(self) -> Iterator[list[str]]:
        """Yield one command, or a MULTI with its end."""
        rng = self.rng
        if rng.random() < 0.01:
            yield from self.restart()
        elif rng.random() < 0.1:
            if rng.random() < 0.5:
                between = self.plain()
                yield ["watch", *between[1:2], self.word("K")]
                yield between
            yield ["multi"]
            yield from (self.single() for _ in range(rng.randrange(5)))
            yield [rng.choice(("exec", "exec", "exec", "discard"))]
        else:
            yield self.single()

    def restart(self) -> Iterator[list[str]]:
        yield [self.rng.choice(("flushdb", "flushdb", "flushall"))]

    def word(self, form: str) -> str:
        return self.rng.choice(self.words[form].split()) if form in self.words else form

    def plain(self) -> list[str]:
        return [self.word(form) for form in self.rng.choice(self.forms).split()]

    def single(self) -> list[str]:
        rng = self.rng
        if rng.random() < 0.7:
            return self.plain()
        keys = rng.sample(self.words["K"].split(), rng.randrange(4))
        lines = ["local out = {}", *["redis.setresp(3)"] * (rng.random() < 0.2)]
        for _ in range(rng.randint(1, 5)):
            command = self.plain()
            words = (f"KEYS[{keys.index(word) + 1}]" if word in keys else repr(word) for word in command)
            call = f"redis.{rng.choice(('call', 'pcall', 'pcall'))}({', '.join(words)})"
            if command[0] in UNORDERED | SAMPLES:
                call = f"(function(reply) return type(reply) == 'table' and (reply.err or #reply) end)({call})"
            lines.append(f"out[#out + 1] = {call}")
        lines.append(rng.choice(("return out",) * 5 + ("error('enough')",)))
        return [rng.choice(("eval",) * 7 + ("eval_ro",)), "\n".join(lines), str(len(keys)), *keys]


class BitfieldCommands(Commands):
    """Makes only BITFIELD commands, and reads of their values."""

    forms = (*(form for form in FORMS if form.startswith("bitfield")), "get K")


class CollectionCommands(Commands):
    """Makes commands on small keys of all types."""

    words = COLLECTION_WORDS
    other_type_share = 0.08

    def word(self, form: str) -> str:
        return super().word("K" if form in TYPED_KEYS and self.rng.random() < self.other_type_share else form)

    def plain(self) -> list[str]:
        rng = self.rng
        (forms,) = rng.choices((COLLECTION_FORMS, STRING_FORMS, BLOCKING_FORMS), (1, self.other_type_share, 0.04))
        words = [self.word(form) for form in rng.choice(forms).split()]
        is_harmless = forms is COLLECTION_FORMS and words[0] not in ("expire", "spop", "scan", "copy")
        if is_harmless and "lex" not in words and rng.random() < 0.04:
            return words[: max(1, len(words) - 1)] if rng.random() < 0.5 else [*words, self.word("M")]
        return words

    def single(self) -> list[str]:
        if self.rng.random() < 0.02:
            kind = self.rng.choice("HSZ")
            return ["eval", _SCAN_ALL, "1", self.word(kind), f"{kind}SCAN", self.rng.choice(("*", "*1*", "[a-c]"))]
        return super().single()


class LargeCommands(CollectionCommands):
    """Makes commands on collections whose trees have several levels."""

    other_type_share = 0.01
    depths = (1,)  # the commands of a pipeline share one deadline

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._steps = 0

    def take(self) -> Iterator[list[str]]:
        self._steps += 1
        return self.restart() if self._steps <= len(TYPED_KEYS) + 1 or self._steps % 25 == 0 else super().take()

    def restart(self) -> Iterator[list[str]]:
        """Refill one key."""
        kind = "HLSZX-"[self._steps % 6]
        key = "lex" if kind == "-" else self.rng.choice(TYPED_KEYS[kind].split())
        numbers = self.rng.sample(range(LARGE), LARGE * 9 // 10)
        yield ["del", key]
        if kind == "X":
            script = f"for ms = 1, {LARGE} do redis.call('xadd', KEYS[1], ms .. '-1', ms, ARGV[1]) end"
            yield ["eval", script, "1", key, _long(0)]
        elif kind in "LS":
            yield ["rpush" if kind == "L" else "sadd", key, *map(_long, numbers)]
        else:
            pairs = [(str(number // 3 if kind != "-" else 0), _long(number)) for number in numbers]
            step = -1 if kind == "H" else 1
            yield ["hset" if kind == "H" else "zadd", key, *(word for pair in pairs for word in pair[::step])]

    def word(self, form: str) -> str:
        number, mark = self.rng.randrange(LARGE), self.rng.choice(("", "("))
        spread = {
            "M": _long(number), "N": str(2 * number - LARGE), "SCORE": str(number // 3),
            "BOUND": f"{mark}{number // 3}", "LEX": (mark or "[") + _long(number), "ID": f"{number}-1",
            "AFTER": str(number), "EDGE": f"{mark}{number}", "NEW": f"{2 * number}-*",
        }  # fmt: skip
        return spread[form] if form in spread and self.rng.random() < 0.8 else super().word(form)


def _long(number: int) -> str:
    return f"{number:04}" * 150
