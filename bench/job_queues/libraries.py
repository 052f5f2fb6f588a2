"""The libraries. Each is installed into a directory of its own, because they need different versions of redis-py."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

APPS = Path(__file__).parent / "apps"


@dataclass(frozen=True)
class Library:
    name: str
    requirements: str
    worker: str = ""
    """The module and arguments of a worker. `{number}` is its own, and `{port}` that of its server."""

    def install(self, packages: Path) -> Path:
        """Return the directory with the requirements, which are installed unless an earlier run has done so."""
        target = packages / self.requirements.replace("==", "-").replace(" ", "+")
        if not target.exists():
            partial = packages / f"partial-{os.getpid()}"
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
            subprocess.run([*pip, "--no-warn-conflicts", "--target", partial, *self.requirements.split()], check=True)
            partial.rename(target)
        return target

    def start(self, packages: Path, arguments: str, port: int, modes: Sequence[str] = (), **options: Any) -> Any:
        """Start a Python module in a process group of its own, with only the apps and this library on its path.

        `modes` are variables that `apps/ledger.py` reads.
        """
        path = f"{APPS.resolve()}{os.pathsep}{self.install(packages).resolve()}"
        environment = {**os.environ, "PYTHONPATH": path, "JOBS_PORT": str(port)}
        environment |= dict.fromkeys(modes, "1")
        command = [sys.executable, "-S", "-m", *arguments.format(port=port).split()]
        return subprocess.Popen(command, env=environment, start_new_session=True, text=True, **options)


QUEUES = (
    Library(
        "celery",
        "celery==5.7.0 kombu==5.7.0 redis==8.2.1 packaging",
        "celery --app celery_app worker --concurrency 1 --hostname worker-{number}",
    ),
    Library("rq", "rq==3.1.0 redis==8.2.1", "rq.cli worker --quiet --url redis://127.0.0.1:{port}"),
    Library("dramatiq", "dramatiq==2.2.1 redis==8.2.1", "dramatiq dramatiq_app --processes 1 --threads 4"),
    Library("huey", "huey==3.5.5 redis==8.2.1", "huey.bin.huey_consumer huey_app.huey --quiet"),
    Library("arq", "arq==0.28.0 redis==5.3.1", "arq arq_app.Worker"),
)
OTHERS = Library("others", "channels_redis==4.3.0 python-redis-lock==4.0.1 limits==5.8.0 redis==8.2.1")
