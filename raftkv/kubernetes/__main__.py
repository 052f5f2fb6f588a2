"""The command line of the chart's programs. A chart may run the image of a later release, so keep it compatible."""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from raftkv.cli.exit_codes import LocalFailure
from raftkv.kubernetes import labeler, pod
from raftkv.kubernetes.api import Kubernetes
from raftkv.kubernetes.nodes import Nodes
from raftkv.kubernetes.release import UPGRADE_FIRST, Generated, Release, Values
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.durations import parse_duration
from raftkv.protocol.security.pem_files import BadTls

log = logging.getLogger("raftkv.kubernetes")

HOOKS: dict[str, Callable[[Release], None]] = {
    "post-install": Release.post_install,
    "pre-upgrade": Release.pre_upgrade,
    "post-upgrade": Release.post_upgrade,
    "pre-rollback": partial(Release.pre_upgrade, is_rollback=True),
    "post-rollback": Release.post_upgrade,
}
BRIEF_S = 5.0
"""The timeout of Kubernetes requests in programs that repeat them anyway."""
required = partial(click.option, required=True)


@click.group()
def programs() -> None:
    """Programs of the Helm chart. They run only in its pods."""


@programs.command()
@click.argument("event", type=click.Choice(list(HOOKS)))
@required("--name")
@required("--domain")
@required("--nodes", type=int)
@required("--groups", type=int)
@required("--replicas", type=int)
@required("--shards", type=int)
@required("--storage")
@required("--dns-cache", "dns_cache_s", type=parse_duration, metavar="SECONDS")
@click.option("--permanent", type=json.loads, metavar="JSON")
@click.option("--selector")
@click.option("--secret", "secrets", type=(Path, str), multiple=True, metavar="FILE SOURCE")
@click.option("--generated", envvar="GENERATED_SECRETS", type=json.loads, default="[]", metavar="JSON")
@click.option("--stage", type=click.Choice(["accept", "require"]))
def hook(event: str, domain: str, secrets: tuple[tuple[Path, str], ...], generated: Any, **values: Any) -> None:
    """Bring the cluster to these values."""
    if values["permanent"] is None or values["selector"] is None:
        raise LocalFailure(f"the chart is older than {FLOOR.release}; {UPGRADE_FIRST}")
    release = Release(Values(**values), Kubernetes(), Nodes(domain))
    release.wait_for_files(dict(secrets), [Generated(*each) for each in generated])
    HOOKS[event](release)


@programs.command()
@required("--selector")
def label(selector: str) -> None:
    """Keep labelling those of the selected pods that can serve clients."""
    labeler.run(Kubernetes(attempts=1, timeout_s=BRIEF_S), selector)


@programs.command()
@required("--machine")
@required("--settings", type=Path)
def zone(machine: str, settings: Path) -> None:
    """Write the machine's zone into a settings file."""
    pod.write_zone(Kubernetes(), machine, settings)


@programs.command()
@required("--pod", "name", envvar="POD")
@required("--domain")
@required("--service")
@required("--timeout", type=parse_duration, metavar="SECONDS")
@required("--dns-cache", type=parse_duration, metavar="SECONDS")
def stop(name: str, domain: str, service: str, timeout: float, dns_cache: float) -> None:
    """Wait until this pod's node may stop."""
    with suppress(OSError):  # the kubelet discards a preStop's output, so it goes into the container's log
        os.dup2(os.open("/proc/1/fd/2", os.O_WRONLY), sys.stderr.fileno())
    api = None
    with suppress(OSError, BadTls):  # a policy may keep tokens out of pods, and the drain must still run
        api = Kubernetes(attempts=1, timeout_s=BRIEF_S)
    pod.wait_to_stop(Nodes(domain), api, name, service, timeout, dns_cache)


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # PID 1 has no default action
    try:
        programs(prog_name="python -m raftkv.kubernetes")
    except (LocalFailure, BadTls, OSError) as error:
        log.error("error: %s", error)
        sys.exit(1)


if __name__ == "__main__":
    main()
