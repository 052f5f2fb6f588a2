"""Long lines on a narrow terminal."""

from __future__ import annotations

import fcntl
import os
import pty
import struct
import termios

from raftkv.cli.output.folding import folded


def test_text_wraps_between_words_within_its_column() -> None:
    text = "Options:\n  --controllers HOST:PORT  where " + "the controllers are " * 10
    master, slave = pty.openpty()
    fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    with os.fdopen(slave, "w") as terminal:
        shown = folded(text, terminal)
    os.close(master)
    assert max(map(len, text.splitlines())) > 80
    assert max(map(len, shown.splitlines())) <= 80
    assert shown.split() == text.split()
    options = shown[shown.index("Options") :].splitlines()[1:]
    column = options[0].index(" where ") + 1
    assert all(line[column] != " " and line[column - 1] == " " for line in options if line.startswith(" " * 10))


def test_lines_are_not_wrapped_without_a_terminal() -> None:
    with open(os.devnull, "w") as nothing:
        assert folded("word " * 100, nothing) == "word " * 100


def test_lines_are_not_wrapped_on_a_terminal_of_unknown_size() -> None:
    master, slave = pty.openpty()  # it reports 0 × 0
    with os.fdopen(slave, "w") as terminal:
        assert folded("word " * 100, terminal) == "word " * 100
    os.close(master)
