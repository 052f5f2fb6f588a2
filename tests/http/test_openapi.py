"""The OpenAPI document is valid, and schemathesis finds no request whose reply contradicts it."""

import json
import subprocess
import sys
from pathlib import Path

import jsonschema
import pytest

from raftkv.http import openapi, problems
from tests.http.gateway import Gateway
from tests.manual import read
from tests.system.resp import Resp


@pytest.mark.long
def test_document_is_valid():
    import schemathesis  # here, so that only one worker pays for it

    document = json.loads(json.dumps(openapi.document()))
    schemathesis.openapi.from_dict(document).validate()
    names = [each["operationId"] for path in document["paths"].values() for each in path.values()]
    assert document["openapi"] == "3.1.0" and len(names) == len(set(names))


def test_manual_has_every_route_parameter_and_code():
    page, paths = read("docs/using/http.md"), openapi.document()["paths"]
    parameters = {
        each["name"] for path in paths.values() for one in path.values() for each in one.get("parameters", ())
    }
    routes = {path.removeprefix("/v1").removesuffix("/{key}") for path in paths}
    assert {name for name in {*routes, *parameters, *problems.STATUSES} if name not in page} == set()


@pytest.mark.parametrize("examples", [10, pytest.param(300, marks=pytest.mark.release)])
def test_schemathesis_finds_no_server_error_and_no_undocumented_reply(shared_cluster, tmp_path, examples):
    """A watch would never end, so a valid one gets 503 here."""
    checks = "status_code_conformance,content_type_conformance,response_headers_conformance,response_schema_conformance"
    (tmp_path / "schemathesis.toml").write_text(
        '[[operations]]\ninclude-path = "/v1/watch"\nchecks.not_a_server_error.expected-statuses = ["4xx", "503"]\n'
    )
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses, limits={"WATCHERS_MAX": 0}) as gateway:
        command = [Path(sys.executable).with_name("schemathesis"), "run", f"{gateway.url}/v1/openapi.json"]
        command += ["--checks", f"not_a_server_error,{checks}", "--max-examples", str(examples), "--no-color"]
        command += ["--generation-deterministic", "--request-timeout", "120", "--suppress-health-check", "all"]
        ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        print(ran.stdout, ran.stderr)
        assert ran.returncode == 0


def test_items_of_streams_match_their_schema(gateway, shared_cluster, kv):
    def validate(path, item):
        (media,) = document["paths"][path]["get"]["responses"]["200"]["content"].values()
        jsonschema.validate(item, {**media["x-item-schema"], "components": document["components"]})

    document = gateway.get("/v1/openapi.json").json
    kv.put(b"s/\xff", b"\xff", ttl_s=3_600)
    with gateway.watch("prefix=s/", {"Last-Event-ID": "too-large"}) as events:
        unseen = {"started", "reset", "changes", "synced", "progress", "rpush"}
        with Resp(shared_cluster.leader(1).redis_port) as redis:
            while unseen:
                validate("/v1/watch", event := next(events))
                unseen -= {
                    event["event"],
                    *(name for each in event.get("changes", ()) for name in each.get("operations", ())),
                }
                if event["event"] == "synced":
                    redis.ask("RPUSH", "s/list", "x")
    item, total = map(json.loads, gateway.get("/v1/snapshot?prefix=s/").body.splitlines())
    validate("/v1/snapshot", item)
    validate("/v1/snapshot", total)
