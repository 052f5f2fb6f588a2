"""`--db` with exports and named locks, on a real cluster."""

from pathlib import Path

import pytest

from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.client.clients import blocking  # noqa: F401

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811


def test_the_export_of_a_database_is_compared_and_imported_with_the_same_db(cli, blocking):
    database = b"\xffredis-db2:"
    blocking.put_many({b"app/a": "0", database + b"app/a": "1"})
    before = list(blocking.scan())
    Path("one").write_text(cli("export --db 2")[1])
    Path("all").write_text(cli("export")[1])
    assert cli("import one --db 2")[0] == 0
    blocking.put(database + b"new", "2")
    assert cli("diff '' --file one --db 2 --keys\n")[:2] == (9, "- new\n")
    assert "add --strip-prefix app/," in cli("diff app/ --file one --db 2")[2]
    assert cli("diff app/ --file one --db 2 --strip-prefix app/")[0] == 0
    for line, text in (("all --db 2", "several Redis databases"), ("one --db 3", "another Redis database")):
        code, _, err = cli(f"import {line} --prune --all --yes")
        assert code == 2 and text in err
    assert cli("import one --db 2 --prune --all --yes")[0] == 0
    assert list(blocking.scan()) == before


@pytest.mark.parametrize("line", ["lock ''", "elect '' v", "keep '' v"])
def test_an_empty_name_is_refused(cli, line):
    code, _, err = cli(f"{line} --db 2 -- true\n")
    assert code == 1 and "is empty" in err
