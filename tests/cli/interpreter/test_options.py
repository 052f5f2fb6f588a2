"""Options are read by their declarations, and the advice after Ctrl-C comes from one context manager."""

import asyncio
from contextlib import suppress

import pytest

from raftkv.cli.interpreter import options, programs
from raftkv.cli.interpreter.command_table import Flag, Option, Repeatable
from raftkv.cli.interpreter.options import NO_OPTIONS, Named
from raftkv.cli.interpreter.session import Session, Settings
from tests.sources import MODULES

LIMIT, FORCE, ONLY = Option(("--limit",), "", int), Flag(("-f", "--force"), ""), Repeatable(("--only",), "", int)
SHARED = [each for each in vars(options).values() if isinstance(each, Named)]


def test_absent_option_has_the_value_of_its_kind():
    assert [NO_OPTIONS.get(each) for each in (LIMIT, FORCE, ONLY)] == [None, False, ()]
    assert NO_OPTIONS.get(LIMIT, 0) == 0


def test_zero_is_a_value():
    given = NO_OPTIONS.with_value(LIMIT, 0)
    assert (given.get(LIMIT, 100), LIMIT in given, LIMIT in given.without(LIMIT)) == (0, True, False)


@pytest.mark.parametrize("name", SHARED, ids=lambda name: name.key)
def test_shared_name_refers_to_a_declared_option(name):
    tables = [programs.command_table(program) for program in ("raftkv-kv", "raftkv-ctl")]
    declared = [option for table in tables for owner in (table, *table.commands) for option in owner.options]
    assert name.absent in [option.absent for option in declared if option.key == name.key]


def test_only_the_interpreter_sees_the_keys_of_options():
    readers = {name for name, path in MODULES.items() if "options.by_key" in path.read_text(encoding="utf-8")}
    assert {name.rpartition(".")[0] for name in readers} == {"raftkv.cli.interpreter"}


@pytest.fixture
def session():
    return Session(Settings("raftkv-kv", ()))


@pytest.mark.parametrize(("inner", "expected"), [("inner", "inner"), (lambda: "late", "late"), (None, "outer")])
def test_innermost_advice_is_given_once(session, inner, expected):
    with suppress(asyncio.CancelledError), session.on_interrupt("outer"), session.on_interrupt(inner):
        raise asyncio.CancelledError
    assert [session.take_interrupt_advice(), session.take_interrupt_advice()] == [expected, None]


def test_advice_ends_with_a_block_that_fails(session):
    with suppress(ValueError), session.on_interrupt("unused"):
        raise ValueError
    assert session.take_interrupt_advice() is None
