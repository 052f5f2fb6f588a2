"""Hypothesis strategies for the input of the command line: keys, values and typed lines."""

from __future__ import annotations

from hypothesis import strategies as st

ANY = st.one_of(st.binary(max_size=60), st.text(max_size=30).map(lambda text: text.encode("utf-8", "replace")))


LINES = st.text(alphabet="ab 'x\"\\\\nr0tf1-#|=\t", max_size=30)
