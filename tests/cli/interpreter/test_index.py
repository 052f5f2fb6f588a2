"""A one-shot command loads only its own entry, and means the same as with all of them."""

import shlex
from importlib import import_module

import pytest

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter import index, programs
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.words import Word


def names_of(command):
    return [command.name.lower(), *command.aliases]


def meaning(table, words):
    try:
        parsed = parse(table, words, environment={})
    except UsageError as error:
        return str(error)
    return parsed.command and parsed.command.name, parsed.words, parsed.options, parsed.program


def words_of(line):
    return [Word(each.encode()) for each in shlex.split(line)]


@pytest.mark.parametrize("program", index.INDEXES)
def test_index_has_every_name_of_every_entry(program):
    package, lines = index.INDEXES[program]
    listed = [name for _, names in lines for name in names.split()]
    assert listed == [name for command in index.load_commands(program) for name in names_of(command)]
    for path, _ in lines:
        module, _, attribute = path.rpartition(".")
        found = getattr(import_module(f"{package}.{module}"), attribute)
        assert {each.name.lower() for each in (found if isinstance(found, tuple) else [found])} <= set(listed)


@pytest.mark.parametrize(
    ("line", "is_partial"),
    [
        ("put a b --ttl 5", True),
        ("--ttl 5 SET get ls", True),
        ("-ojson --timeout=2 ls a/", True),
        ("lock name -- ls -l", True),
        ("ping", True),
        ("", False),
        ("help put", False),
        ("put --help", False),
        ("pu a b", False),
        ("put a b --limit 3", False),
        ("--limit put get a", False),
        ("delete --prefix --dry-run", False),
        ("delete --prefix --skip-refused --yes", False),
    ],
)
def test_arguments_mean_the_same_as_with_all_commands(line, is_partial):
    words, whole = words_of(line), programs.command_table("raftkv-kv")
    table = programs.table_for("raftkv-kv", words)
    assert (len(table.commands) < len(whole.commands), meaning(table, words)) == (is_partial, meaning(whole, words))
