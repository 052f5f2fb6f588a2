"""The rows of `matrix.py` for collections. Each command of the first two has the key a/k, and some also a/j."""

from __future__ import annotations

from raftkv.protocol.users import BACKUP, CHANNEL, READ, SCRIPT, WRITE
from tests.redis.matrix import Row

_OTHERS = CHANNEL | SCRIPT | BACKUP

COLLECTION_MATRIX = {
    "read-collection": Row(
        {b"a/": READ},
        {b"": _OTHERS, b"b/": WRITE},
        """hget a/k f; hmget a/k f; hexists a/k f; hstrlen a/k f; hgetall a/k; hkeys a/k; hvals a/k; hlen a/k
        hscan a/k 0; hrandfield a/k; sismember a/k m; smismember a/k m; smembers a/k; srandmember a/k; scard a/k
        sscan a/k 0; sinter a/k a/j; sunion a/k a/j; sdiff a/k a/j; sintercard 2 a/k a/j; lrange a/k 0 -1; lindex a/k 0
        lpos a/k e; llen a/k; zcount a/k 0 1; zlexcount a/k - +; zscore a/k m; zmscore a/k m; zrank a/k m
        zrevrank a/k m; zrange a/k 0 -1; zrevrange a/k 0 -1; zrangebyscore a/k 0 1; zrevrangebyscore a/k 1 0
        zrangebylex a/k - +; zrevrangebylex a/k + -; zcard a/k; zscan a/k 0; zrandmember a/k; xlen a/k; xrange a/k - +
        xrevrange a/k + -; xread streams a/k a/j 0 0; xread count 1 block 1 streams a/k a/j $ $""",
    ),
    "write-collection": Row(
        {b"a/": WRITE},
        {b"": READ | _OTHERS, b"b/": WRITE},
        """hset a/k f 1; hmset a/k f 1; hsetnx a/k f 1; hincrby a/k f 1; hincrbyfloat a/k f 1; hdel a/k f; sadd a/k m
        srem a/k m; spop a/k; smove a/k a/j m; sinterstore a/k a/j; sunionstore a/k a/j; sdiffstore a/k a/j
        lpush a/k e; rpush a/k e; lpushx a/k e; rpushx a/k e; lset a/k 0 e; linsert a/k before e e; lpop a/k; rpop a/k
        lrem a/k 0 e; ltrim a/k 1 0; lmove a/k a/j left left; rpoplpush a/k a/j; blmove a/k a/j left left 0.001
        brpoplpush a/k a/j 0.001; blpop a/k a/j 0.001; brpop a/k a/j 0.001; zadd a/k 1 m; zincrby a/k 1 m; zrem a/k m
        zpopmin a/k; zpopmax a/k; zremrangebyrank a/k 0 1; zremrangebyscore a/k 0 1; zremrangebylex a/k - +
        bzpopmin a/k a/j 0.001; bzpopmax a/k a/j 0.001; xadd a/k * f v; xtrim a/k maxlen 0; xdel a/k 1; xsetid a/k 1""",
    ),
    "read-second-collection": Row(
        {b"a/": READ, b"b/": WRITE},
        {b"": _OTHERS, b"b/": WRITE},
        """sinter b/k a/k; sunion b/k a/k; sdiff b/k a/k; sintercard 2 b/k a/k limit 1; xread streams b/k a/k 0 0
        xread block 1 count 1 streams b/k a/k 0 0; sinterstore b/k b/j a/k; sunionstore b/k a/k; sdiffstore b/k a/k""",
    ),
    "write-second-collection": Row(
        {b"a/": WRITE, b"b/": WRITE},
        {b"": READ | _OTHERS, b"b/": WRITE},
        """smove a/k b/k m; smove b/k a/k m; lmove a/k b/k left left; lmove b/k a/k left left; rpoplpush a/k b/k
        rpoplpush b/k a/k; blmove a/k b/k left left 0.001; blmove b/k a/k left left 0.001; brpoplpush a/k b/k 0.001
        brpoplpush b/k a/k 0.001; blpop b/k a/k 0.001; brpop b/k a/k 0.001; bzpopmin b/k a/k 0.001
        bzpopmax b/k a/k 0.001; sunionstore a/k b/k""",
    ),
}
