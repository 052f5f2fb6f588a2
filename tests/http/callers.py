"""Users of a gateway, and what a refused caller sees."""

from raftkv.http.operations import OPERATIONS
from tests.http.gateway import basic

REFUSED = (401, "not_authenticated")


def assert_refuses_all(gateway, headers=None, problem=REFUSED):
    for each in OPERATIONS:
        reply = gateway.ask(each.method, each.path + "/key" * each.has_key, None, headers)
        assert reply.problem == problem, each
        assert reply.headers["www-authenticate"] == ('Basic realm="raftkv"' if problem == REFUSED else None)


def last_code(events):
    return [each["problem"]["code"] for each in events if each["event"] != "started" and each["event"] != "progress"]


def user(admin, name):
    secret = admin.new_secret(name).secret
    admin.allow(name, "read,write", f"{name}/")
    admin.confirm_users()
    return basic(name, secret)
