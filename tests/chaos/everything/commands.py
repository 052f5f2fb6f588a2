"""Runs an operator's commands during the faults: `verify`, the inspection commands, and `balance` as a map change.

CommandsEndCleanly    a command exits with a code that the faults explain, and reports no bug
ReplicasEqual         `verify` never reports `differs`, and finds every replica `ok` after the faults
OnlyDamageIsReported  `verify` reports `damaged` only for a replica that was damaged while it ran
"""

import json
from itertools import cycle

from raftkv.cli.exit_codes import ExitCode
from raftkv.machines.slots import shard_of
from tests.chaos.everything.stage import TRANSIENT
from tests.chaos.faults import MAP_TIMEOUT_S
from tests.chaos.workload import BALLAST_VALUE_BYTES

INSPECTIONS = {
    "hot": ("ctl", "--duration", "1"),
    "slow": ("ctl",),
    "clients": ("ctl",),
    "shards": ("ctl", "--sizes"),
    "status": ("ctl",),
    "locks": ("kv",),
}
"""The program and the options of each command."""
INSPECT_THINK_S = 6.0
VERIFY_THINK_S = 40.0
"""Each run starts a child process at every replica."""
READ_CODES = (ExitCode.DONE, ExitCode.UNAVAILABLE, ExitCode.UNHEALTHY)
CHANGE_CODES = (*READ_CODES, ExitCode.OUTCOME_UNKNOWN)
MAP_CHANGED = "another client has changed the shard map"
"""An earlier map change that timed out may still be applied. `balance` then stops, and exits with 1."""
HEAVY_TAGS = (b"{a}", b"{b}")
HEAVY_KEYS = 80
"""The additional ballast with each tag. Two shards are then twice as large as the others."""


class Commands:
    def __init__(self, stage, ballast, incidents):
        self._stage = stage
        self._incidents = incidents
        self._inspections = cycle(INSPECTIONS.items())
        keys = [b"weight-%s%d" % (tag, number) for tag in HEAVY_TAGS for number in range(HEAVY_KEYS)]
        ballast.values |= {key: stage.rng.randbytes(BALLAST_VALUE_BYTES) for key in keys}

    def clients(self):
        return [self._stage.repeat(self._inspect, INSPECT_THINK_S), self._stage.repeat(self._verify, VERIFY_THINK_S)]

    async def _run(self, *arguments, codes=READ_CODES, program="ctl"):
        status, output = await self._stage.cluster.type(*arguments, program=program)
        if problem := command_problem(status, output, codes):
            self._stage.violate(f"CommandsEndCleanly: `{' '.join(arguments)}` {problem}")
        return status, output

    async def _inspect(self):
        name, (program, *options) = next(self._inspections)
        status, _ = await self._run(name, *options, "-o", self._stage.rng.choice(("table", "json")), program=program)
        self._stage.probes.hit(name if status == ExitCode.DONE else f"inspections with exit code {status}")

    async def _verify(self):
        """Return the finding for each replica."""
        stage, start_s = self._stage, self._stage.now
        _, output = await self._run("verify", "-o", "json")
        replicas = _json_in(output).get("replicas", [])
        for replica in replicas:
            stage.probes.hit(f"replicas found {replica['verdict']}")
        for problem in verify_problems(replicas, self._incidents, start_s):
            stage.violate(problem)
        return replicas

    async def balance(self):
        """A map change: put both heavy shards in one group, and run `balance`. It counts only if that moves shards."""
        cluster, timeout = self._stage.cluster, ("--timeout", f"{MAP_TIMEOUT_S:g}")
        one, other = (shard_of(tag, cluster.shards) for tag in HEAVY_TAGS)
        async with cluster.operator(MAP_TIMEOUT_S) as controllers:
            try:
                latest = await controllers.query()
            except TRANSIENT:
                return ""
        if len(latest.groups) < 2:
            return ""
        await self._run(*timeout, "move", str(other), str(latest.owner(one)), codes=CHANGE_CODES)
        status, output = await self._run(*timeout, "balance", "--by", "size", "-o", "json", codes=CHANGE_CODES)
        if status != ExitCode.DONE:
            self._stage.probes.hit(f"balances with exit code {status}")
            return ""
        result = _json_in(output)
        if not (moves := len(result["moves"])):
            return ""
        self._stage.probes.hit("shards moved by balance", moves)
        return f"{moves} moves, from {result['busiest_before']} to {result['busiest_after']} times the mean size"

    async def check(self, kv):
        replicas = await self._verify()
        if not replicas or any(replica["verdict"] != "ok" for replica in replicas):
            self._stage.violate(f"ReplicasEqual: after the faults, verify finds {replicas}")


def _json_in(output):
    """Return the JSON object in a command's output, which also has its standard error. It is empty if there is none."""
    start = f"\n{output}".find("\n{")
    return json.JSONDecoder().raw_decode(output, start)[0] if start >= 0 else {}


def command_problem(status, output, codes):
    is_explained = status in codes or (status == ExitCode.REFUSED and MAP_CHANGED in output)
    if not is_explained or "Traceback" in output or "this is a bug" in output:
        return f"exits {status}: {output[-2000:]}"
    return None


def verify_problems(replicas, incidents, start_s):
    """Judge the findings of a `verify` that began at `start_s`, and has just ended."""
    damaged = {incident.name for incident in incidents if incident.end_s >= start_s}
    for replica in replicas:
        if replica["verdict"] == "differs":
            yield f"ReplicasEqual: verify finds {replica}"
        elif replica["verdict"] == "damaged" and replica["name"] not in damaged:
            yield f"OnlyDamageIsReported: verify finds {replica}"
