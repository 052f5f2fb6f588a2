"""When a certificate stops being accepted: by its own date, or by that of a CA on its path."""

from __future__ import annotations

import ssl
import subprocess
from pathlib import Path

import pytest

from raftkv.protocol.security.certificates import Expiry, expiry_of
from raftkv.protocol.tls import Tls
from tests.protocol.certificates import Authority, needs_openssl, openssl

pytestmark = needs_openssl
DAY_S = 86_400


def end_by_openssl(cert: str | Path) -> int:
    said = subprocess.check_output(["openssl", "x509", "-noout", "-enddate", "-in", cert], text=True)
    return int(ssl.cert_time_to_seconds(said.strip().removeprefix("notAfter=")))


def bundle(path: Path, *files: str | Path) -> str:
    path.write_bytes(b"".join(b"a comment\r\n" + Path(file).read_bytes().replace(b"\n", b"\r\n") for file in files))
    return str(path)


@pytest.mark.long
@pytest.mark.parametrize("days", [-1, 1, 20_000])  # from 2050 on, dates have another encoding
def test_its_own_date(tmp_path: Path, days: int) -> None:
    cert, key, ca = Authority(tmp_path, days=30_000).issue("node", days=days)
    both = bundle(tmp_path / "both.pem", key, cert)
    assert expiry_of(both, ca) == Expiry(end_by_openssl(cert), f"the certificate in --tls-cert {both}")


@pytest.mark.long
def test_only_the_ca_that_signed_it_counts_although_another_has_its_name(tmp_path: Path) -> None:
    old, new = Authority(tmp_path / "old", days=5), Authority(tmp_path / "new", days=900)
    cas = bundle(tmp_path / "cas.pem", new.cert, old.cert)
    assert expiry_of(old.issue("a", days=90).cert, cas) == (end_by_openssl(old.cert), f"the CA in --tls-ca {cas}")
    renewed = new.issue("b", days=90).cert
    assert expiry_of(renewed, cas).unix_s == end_by_openssl(renewed)


@pytest.mark.long
def test_an_intermediate_ca_counts_and_a_root_above_the_trusted_one_does_not(tmp_path: Path) -> None:
    root = Authority(tmp_path / "root", days=5)
    middle = Authority(tmp_path / "middle", root, days=10)
    chain = bundle(tmp_path / "chain.pem", middle.issue("node", days=90).cert, middle.cert, root.cert)
    assert expiry_of(chain, str(root.cert)).unix_s == end_by_openssl(root.cert)
    assert expiry_of(chain, str(middle.cert)).unix_s == end_by_openssl(middle.cert)
    stranger = str(Authority(tmp_path / "stranger", days=1).cert)
    assert expiry_of(chain, stranger) == (end_by_openssl(root.cert), f"a CA in --tls-cert {chain}")


@pytest.mark.long
def test_a_ca_with_openssl_s_trust_settings(tmp_path: Path) -> None:
    cert, _, ca = Authority(tmp_path, days=5).issue("node", days=90)
    openssl("x509", "-in", ca, "-addtrust", "serverAuth", "-out", tmp_path / "trusted.pem")
    assert expiry_of(cert, str(tmp_path / "trusted.pem")).unix_s == end_by_openssl(ca)


@pytest.mark.long
def test_only_what_openssl_reads_counts(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    old, new = authority.issue("old", days=-1), authority.issue("new", days=90)
    commented = "".join(f"# {line}\n" for line in Path(old.cert).read_text().splitlines())
    cert, ca = tmp_path / "cert.pem", tmp_path / "cas.pem"
    cert.write_text(
        f"{commented}# -----BEGIN CERTIFICATE----- to -----END CERTIFICATE-----\n{Path(new.cert).read_text()}"
    )
    ca.write_bytes(b"\xef\xbb\xbf" + Path(Authority(tmp_path / "other").cert).read_bytes() + Path(new.ca).read_bytes())
    expiry = Tls.load(str(cert), new.key, str(ca)).expiry
    assert expiry is not None and expiry.unix_s == end_by_openssl(new.cert)


@pytest.mark.long
@pytest.mark.filterwarnings("error")
def test_unusual_cas_in_a_bundle_cause_no_warning_or_error(tmp_path: Path) -> None:
    cert, key, ca = Authority(tmp_path, days=5).issue("node", days=90)
    zero, broken = tmp_path / "zero.pem", tmp_path / "broken.pem"
    openssl("req", "-x509", "-key", key, "-subj", "/CN=zero", "-set_serial", "0", "-out", zero)
    broken.write_text(ssl.DER_cert_to_PEM_cert(b"\x30\x81\x00"))
    assert expiry_of(cert, bundle(tmp_path / "cas.pem", zero, broken, ca)).unix_s == end_by_openssl(ca)
    assert expiry_of(str(zero), ca).unix_s == end_by_openssl(zero)
    with pytest.raises(ValueError):
        expiry_of(str(broken), ca)


@pytest.mark.long
@pytest.mark.parametrize(
    "extension",
    ["basicConstraints=CA:FALSE,pathlen:0", "basicConstraints=DER:30:03:01:01:00", "keyUsage=encipherOnly"],
)
def test_an_irregular_extension_does_not_hide_the_dates(tmp_path: Path, extension: str) -> None:
    authority = Authority(tmp_path, days=50)
    early, late = (authority.issue(f"node{days}", days=days, extension=extension) for days in (5, 90))
    assert expiry_of(early.cert, early.ca).unix_s == end_by_openssl(early.cert)
    assert expiry_of(late.cert, late.ca).unix_s == end_by_openssl(late.ca)


def test_the_warning_begins_30_days_ahead() -> None:
    expiry = Expiry(100 * DAY_S, "it")
    assert expiry.warning(70 * DAY_S - 1) is None
    assert expiry.warning(70 * DAY_S) == "it expires on 1970-04-11 00:00 UTC, in 30.0 days"
    assert expiry.warning(100 * DAY_S + 1) == "it expired on 1970-04-11 00:00 UTC"
