"""Proxy rules that make one S3 request fail."""

from tests.buckets.proxy import Request, error


def lose_reply(request):
    request.forward()


def cut_reply(request):
    reply = request.forward()
    reply.length, reply.body = reply.length or len(reply.body), reply.body[: len(reply.body) // 2]
    return reply


FAULTS = {
    "throttled": lambda request: error(503, "SlowDown"),
    "too many requests": lambda request: error(429, ""),
    "cut request": Request.forward_half,
    "lost reply": lose_reply,
    "cut reply": cut_reply,
}
