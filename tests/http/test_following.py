"""A gateway needs no restart when the controllers change."""

from contextlib import ExitStack

import raftkv
from raftkv.protocol.credentials import new_secret
from tests.http.callers import user
from tests.http.gateway import Gateway
from tests.ports import free_port
from tests.system.cluster import Cluster, Process, running
from tests.waiting import HANG_S, wait_until


def test_idle_gateway_follows_the_replacement_of_all_controllers(tmp_path):
    key = tmp_path / "key"
    key.write_text(new_secret())
    options = ["--cluster-key", str(key)]
    cluster = Cluster(tmp_path, replicas=1, controllers=1, options=options)
    old, address = cluster.controllers[0], f"127.0.0.1:{free_port()}"
    old.arguments += ["--auth", "off"]
    arguments = ["controller", "--id", "1", "--listen", address, "--peers", f"0={old.address},1={address}", *options]
    new = Process("controller-1", arguments, address, tmp_path)
    with ExitStack() as stack:
        stack.enter_context(running(cluster))
        stack.callback(new.kill)
        with raftkv.SyncControllers(old.address, cluster_key=key, timeout_s=HANG_S) as admin:
            early = user(admin, "early")
            admin.new_secret("root")
            admin.allow("root", "admin")
            admin.set_auth("on")
        used, unused = (stack.enter_context(Gateway(tmp_path, "--controllers", old.address)) for _ in range(2))
        assert used.ask("PUT", "/v1/kv/early/a", b"v", early).status == 200

        new.start()
        new.wait_ready()
        added = cluster.ctl(*options, "add", f"controller/1={address}")
        assert added.code == 0, added
        wait_until(lambda: address in used.log() and address in unused.log())
        removed = cluster.ctl(*options, "remove", "controller/0")
        assert removed.code == 0, removed
        old.kill()

        with raftkv.SyncControllers(address, cluster_key=key, timeout_s=HANG_S) as admin:
            late = user(admin, "late")
            group = cluster.add_group(2, 1, options)[0]
            group.arguments[group.arguments.index("--controllers") + 1] = address
            group.start()
            group.wait_ready()
            admin.join({2: [group.address]})
            admin.leave([1])  # so that the cached login needs a new shard map
            wait_until(lambda: not admin.status_of(cluster.groups[1][0].address)["shards"])
        cluster.groups[1][0].kill()
        assert used.get("/v1/kv/early/a", early).body == b"v"
        for gateway in (used, unused):
            assert gateway.ask("PUT", "/v1/kv/late/a", b"v", late).status == 200
            assert gateway.get("/readyz").status == 200
