"""The lines of collections: what Import accepts, what it refuses, and where it may resume."""

import json
from bisect import bisect_left
from math import inf

import pytest

from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.files.json_pairs import JsonRecords, Shape
from raftkv.cli.files.records import Unreadable
from tests.cli.fakes import Shell
from tests.cli.kv.transfer_rig import run


def line(elements, kind="list", key="k", **more):
    return json.dumps({"key": key, "type": kind, "elements": elements, **more}).encode() + b"\n"


def read(text, from_line=1, **names):
    reader = JsonRecords(Shape.OBJECTS, from_line=from_line, **names)
    return [*reader.feed(text), *reader.end()]


STRING = b'{"key": "s", "value": "v"}\n'
FIRST, SECOND, THIRD = (line([name], length=3, offset=at) for at, name in enumerate("abc"))


def test_elements():
    (record,) = read(line([["a", 1], [{"b64": "/w=="}, "-inf"], ["", "inf"]], "zset", expires_unix_ms=17))
    assert record.part.elements == [[b"a", 1.0], [b"\xff", -inf], [b"", inf]]
    assert (record.key, record.expires_ms, record.part.length) == (b"k", 17, 3)


def test_a_collection_is_resumed_at_its_first_line():
    assert [record.lines_read for record in read(STRING + FIRST + SECOND + THIRD + STRING)] == [1, 1, 1, 4, 5]
    with pytest.raises(Unreadable, match="its earlier lines are missing"):
        read(FIRST + SECOND + THIRD, from_line=2)


def test_an_export_that_was_interrupted_in_a_collection_and_resumed():
    assert [record.part.offset for record in read(FIRST + SECOND + FIRST + SECOND + THIRD)] == [0, 1, 0, 1, 2]


def test_other_objects_with_a_type_are_still_pairs():
    assert [record.value for record in read(line(["a"], value="v"))] == [b"v"]
    assert [record.value for record in read(line(["a"]), value="elements")] == [b'["a"]']


@pytest.mark.parametrize(
    ("text", "number", "why"),
    [
        (FIRST + SECOND, 3, "the list k from line 1 is incomplete, with 2 of 3 elements"),
        (FIRST + STRING, 2, "incomplete, with 1 of 3"),
        (FIRST + THIRD, 2, "incomplete, with 1 of 3"),
        (FIRST + SECOND + SECOND + THIRD, 3, "incomplete, with 2 of 3"),
        (FIRST + line(["b", "c"], key="other", length=3, offset=1), 2, "incomplete"),
        (STRING + THIRD, 2, "earlier lines are missing"),
        (line(["a"], "string"), 1, '"type" is not one of hash, list, set, zset, stream'),
        (FIRST.replace(b'"type"', b'"Type"'), 1, '"type" is not one of'),
        (line("a"), 1, "is not an array"),
        (line([]), 1, "is empty"),
        (line(["a"], length=1), 1, "both"),
        (line(["a", "b"], length=1, offset=0), 1, "more elements"),
        (line(["a"], length=1, offset=-1), 1, '"offset" is not a number'),
        (line(["a"], expires_unix_ms="soon"), 1, "is not a time"),
        (line(["a"], key=None), 1, "is not a valid key"),
        (line([1]), 1, "is not a string"),
        (line([{"b64": "!"}], "set"), 1, "is not a string"),
        (line(["\ud800"]), 1, "is not a string"),
        (line(["fv"], "hash"), 1, r"is not \[field, value\]"),
        (line([["m", "nan"]], "zset"), 1, r"is not \[member, score\]"),
        (line([["m", True]], "zset"), 1, r"is not \[member, score\]"),
        (line([["1-1", ["f"]]], "stream"), 1, "MS-SEQ"),
        (line([[f"{2**64}-1", ["f", "v"]]], "stream"), 1, "MS-SEQ"),
        (line([["0-0", ["f", "v"]]], "stream"), 1, "0-0 is not above 0-0"),
        (line([["2-0", ["f", "v"]], ["1-0", ["f", "v"]]], "stream"), 1, "1-0 is not above 2-0"),
        (line([["2-0", ["f", "v"]]], "stream", last_id="1-0"), 1, "is below the ID 2-0"),
        (line([], "stream", last_id=5), 1, "is not an ID"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_refusals(text, number, why):
    with pytest.raises(Unreadable, match=why) as raised:
        read(text)
    assert raised.value.line == number


def test_dry_run_of_a_single_line(tmp_path):
    (tmp_path / "file").write_bytes(line(["a", "b"]))
    shell = Shell()
    assert run(shell, "import", tmp_path / "file", "--dry-run") is ExitCode.DONE
    assert shell.out.getvalue() == b"k\t(list, 2 elements)\n"


def test_the_deepest_element_that_can_be_parsed_is_refused_with_its_line():
    def is_too_deep(depth):
        with pytest.raises(Unreadable) as refused:
            read(STRING + line(["?"]).replace(b'"?"', b"[" * depth + b"]" * depth))
        assert refused.value.line == 2
        return "invalid JSON" in str(refused.value)

    assert bisect_left(range(1, 20_000), True, key=is_too_deep) > 100


def test_padding_after_an_object_takes_linear_time():
    """In quadratic time, this would take hours."""
    assert len(read(STRING.strip() + b" " * 1_000_000 + STRING)) == 2
