"""Helm and the chart."""

import os
from pathlib import Path

import pytest

from tests.manual import ROOT

CHART = ROOT / "deploy" / "helm" / "raftkv"
PAGE = "docs/operating/kubernetes.md"


def helm():
    """Return the path of Helm. RAFTKV_TEST_HELM selects another version than that of `make chart-tools`."""
    path = Path(os.environ.get("RAFTKV_TEST_HELM", ROOT / "build" / "helm" / "bin" / "helm"))
    if not path.exists():
        (pytest.fail if os.environ.get("RAFTKV_HELM") == "required" else pytest.skip)("run `make chart-tools` first")
    return path
