"""The progress bar."""

import io

import pytest

from raftkv.cli.output.progress import progress


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize("label", ["Count route[/api]", "Import data[old].csv", "Export user:key:1"])
def test_a_label_is_not_read_as_markup_or_emoji(label, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "120")
    monkeypatch.setattr("sys.stderr", terminal := Terminal())
    with progress(label, None):
        pass
    assert label in terminal.getvalue()
