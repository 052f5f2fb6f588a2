"""The groups and Kubernetes versions of the manifests, and a way to run a container's script."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

GROUPS = ("controller", "coordinator", "group-1", "group-2")
VERSIONS = ("1.28", "1.37")
"""The oldest version of Kubernetes that has the label of a pod's index, and the latest that there are schemas of."""


def run_script(script: str, folder: Path) -> None:
    """Run a script in `folder`, which also stands for the root of its container."""
    script = re.sub(r"(?<=[ =])/(?!dev/)", "./", script.replace("$$", "$"))
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    stubs = "chown() { :; }; kubectl() { :; }\n"
    subprocess.run(["sh", "-euc", stubs + script], cwd=folder, env=environment, check=True)
