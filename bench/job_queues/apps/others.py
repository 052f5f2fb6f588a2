"""Functional checks of channels_redis, python-redis-lock and limits. The arguments are the ports of two nodes."""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import limits
import redis
import redis_lock
from channels_redis.core import RedisChannelLayer
from channels_redis.pubsub import RedisPubSubChannelLayer

URLS = [f"redis://127.0.0.1:{port}/0" for port in sys.argv[1:]]


async def channels(layer_class):
    sender, receiver = (layer_class(hosts=[url]) for url in URLS)
    names = [await receiver.new_channel() for _ in range(3)]
    for name in names:
        await receiver.group_add("room", name)
    await asyncio.sleep(0.2)  # the Pub/Sub layer doesn't wait for the confirmation of a subscription

    async def receive(name):
        return [(await receiver.receive(name))["number"] for _ in range(20)]

    receiving = asyncio.gather(*map(receive, names))
    for number in range(20):
        await sender.group_send("room", {"type": "chat", "number": number})
    assert await asyncio.wait_for(receiving, 60) == [list(range(20))] * 3
    await receiver.group_discard("room", names[0])
    await sender.group_send("room", {"type": "chat", "number": "to the group"})
    await sender.send(names[0], {"type": "chat", "number": "direct"})
    assert (await asyncio.wait_for(receiver.receive(names[0]), 60))["number"] == "direct"
    await sender.flush()
    await receiver.flush()


def lock():
    def increment(url):
        server = redis.Redis.from_url(url, socket_timeout=None)
        for _ in range(15):
            with redis_lock.Lock(server, "counter", expire=30):
                server.set("counter", int(server.get("counter") or 0) + 1)

    with ThreadPoolExecutor() as pool:
        list(pool.map(increment, URLS * 2))
    server = redis.Redis.from_url(URLS[0])
    assert server.get("counter") == b"60"
    assert redis_lock.Lock(server, "held").acquire()
    assert not redis_lock.Lock(server, "held").acquire(timeout=1)
    redis_lock.reset_all(server)
    assert redis_lock.Lock(server, "held").acquire(blocking=False)


def moving_window():
    limiters = [limits.strategies.MovingWindowRateLimiter(limits.storage.storage_from_string(url)) for url in URLS]
    hourly, brief = limits.parse("50/hour"), limits.parse("1/second")
    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(lambda limiter: limiter.hit(hourly, "user"), limiters * 40)) == 50
    assert limiters[0].get_window_stats(hourly, "user").remaining == 0
    assert limiters[0].hit(brief, "user")
    time.sleep(1.1)
    assert limiters[1].hit(brief, "user")


CHECKS = {
    "channels_redis": lambda: asyncio.run(channels(RedisChannelLayer)),
    "channels_redis over Pub/Sub": lambda: asyncio.run(channels(RedisPubSubChannelLayer)),
    "python-redis-lock": lock,
    "limits' moving window": moving_window,
}

if __name__ == "__main__":
    for name, check in CHECKS.items():
        began_s = time.monotonic()
        check()
        print(f"  {name}: passed in {time.monotonic() - began_s:.1f} s", flush=True)
