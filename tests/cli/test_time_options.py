"""Every option and setting that takes a time uses the shared parsers, so that a new one can't bring its own."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

import click
import pytest

from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.main import _root
from raftkv.cli.tools import catalogue
from raftkv.client.settings import CLIENT_KEYS, DAEMON_KEYS
from raftkv.kubernetes.__main__ import programs as hooks
from raftkv.sim.scenario import load

REFUSALS = (ValueError, click.BadParameter)
TIME_NAME = re.compile(
    r"^\S*(\b|_)(timeout|interval|duration|deadline|delay|period|ttl|age|since|until|days|hours|minutes|seconds|ms)\b"
    r"| (TIME|TIMESTAMP|SECONDS|DURATION)$"
)


class Setting(NamedTuple):
    usage: str
    parse: Callable[[str], Any]

    def outcome(self, text: str) -> Any:
        try:
            return self.parse(text)
        except REFUSALS as error:
            return error

    def takes(self, text: str) -> bool:
        return isinstance(self.outcome(text), int | float | datetime)


def click_settings(command: click.Command) -> Iterator[Setting]:
    context = click.Context(command)
    for param in command.params:
        if isinstance(param, click.Option) and not param.is_flag:
            yield Setting(f"{param.opts[-1]} {param.make_metavar(context)}", partial(param.type, param=param))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from click_settings(command.get_command(context, name))


def settings() -> Iterator[Setting]:
    for table in map(command_table, catalogue.TABLE_PROGRAMS):
        options = [*table.options, *(option for command in table.commands for option in command.options)]
        yield from (Setting(f"{option.names[-1]} {option.metavar}", option.parse) for option in options if option.parse)
    yield from click_settings(_root())
    yield from click_settings(hooks)
    yield from (Setting(key, parse) for keys in (CLIENT_KEYS, DAEMON_KEYS) for key, parse in keys.items())


def test_the_walk_covers_the_catalogue() -> None:
    rows = [option for program in catalogue.programs() for row in program.all() for option in row.options]
    walked = {setting.usage.split()[0] for setting in settings()}
    assert not [option.usage for option in rows if option.metavar and walked.isdisjoint(option.names)]


def test_all_times_use_the_shared_parsers() -> None:
    probes = ("5s", "5h", "2027-01-31T09:30:00Z")
    times = [each for each in settings() if TIME_NAME.search(each.usage) or any(map(each.takes, probes))]
    assert len(times) > 50
    for setting in times:
        if setting.takes("@1801387800"):
            assert setting.outcome("Sun Jan 31 10:30:00 2027 +0100") == setting.outcome("@1801387800"), setting
            assert "YEAR-MONTH-DAY" in str(setting.outcome("01/02/2027")), setting
        elif setting.usage.startswith("--every"):  # at most a minute
            assert {setting.outcome(text) for text in ("0h1m0s", "PT1M", "0:01:00")} == {setting.parse("60")}, setting
            assert "minutes or months" in str(setting.outcome("1M")), setting
        else:
            bare = setting.parse("1" if setting.usage.startswith("--days") else "86400")
            assert {setting.outcome(text) for text in ("24h0m0s", "P1D", "1 day, 0:00:00")} == {bare}, setting
            assert "minutes or months" in str(setting.outcome("1M")), setting


def test_days_are_whole_and_in_range() -> None:
    (days,) = [each for each in settings() if each.usage.startswith("--days")]
    assert days.parse("2 weeks") == 14
    assert not any(map(days.takes, ("36h", "0", "36501", "nan", "inf")))


def test_a_scenario_keeps_the_unit_of_each_setting(tmp_path) -> None:
    (tmp_path / "s.toml").write_text('virtual_seconds = "2m"\n[network]\nlatency_ms = ["500us", "2"]\n')
    scenario = load(str(tmp_path / "s.toml"))
    assert (scenario.virtual_seconds, scenario.network.latency_ms) == (120, pytest.approx((0.5, 2)))
