"""Runs a container's script without a container."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path


def run_script(script: str, folder: Path) -> None:
    """Run a script in `folder`, which also stands for the root of its container."""
    script = re.sub(r"(?<=[ =])/(?!dev/)", "./", script.replace("$$", "$"))
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    stubs = "chown() { :; }; kubectl() { :; }\n"
    subprocess.run(["sh", "-euc", stubs + script], cwd=folder, env=environment, check=True)
