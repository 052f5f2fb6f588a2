"""TLS and authentication for a local cluster. Its folder `secure` is a directory of `raftkv secure`.

Once the certificates exist, all daemons start with them and refuse anonymous clients. `admin.secret`, by which clients
recognize a secure cluster, is written last, when authentication is on. Any `up` finishes what is missing in between.
`raftkv local` itself always uses the cluster key, so it depends on no user.
"""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import LocalFailure, UsageError, exit_code_of
from raftkv.cli.settings.tls_files import client_ssl
from raftkv.cli.tools.local.state import LocalState
from raftkv.cli.tools.secure import directory as layout
from raftkv.cli.tools.secure.staging import write_new
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.errors import BadRequest, Denied, NotAuthenticated, RaftKVError

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.client.admin.users import UserInfo

FOLDER = "secure"
ADMIN = "admin"
ADMIN_SECRET = "admin.secret"
HOST = "raftkv-local"
"""The host that all daemons share. Its folder tells ours from a directory `secure` that the user has created."""
DAYS = 3650

Access = dict[str, Any]
"""The keyword arguments with which a client of the SDK gets full access; empty for an open cluster."""


def is_secure(data_dir: Path) -> bool:
    """Return whether the cluster's daemons use TLS and the cluster key."""
    return _host_folder(data_dir).exists() or _secret_path(data_dir).exists()


def create_files(data_dir: Path, is_new: bool) -> None:
    """Create the certificates and the cluster key, unless they exist. Raise LocalFailure."""
    folder = data_dir / FOLDER
    if not is_secure(data_dir) and (folder / layout.CA).exists():
        raise LocalFailure(f"{folder} was not created by `raftkv local`; move it, or choose another --data-dir")
    if is_new:
        _secret_path(data_dir).unlink(missing_ok=True)  # that of an earlier cluster
    if not _secret_path(data_dir).exists():
        layout.extend(folder, layout.folders_for([(HOST,)]), DAYS)


def remove_files(data_dir: Path) -> None:
    """Raise OSError. The host's folder goes last, so that this can be repeated after a failure."""
    if is_secure(data_dir):
        for path in (data_dir / FOLDER).iterdir():
            if not path.is_dir():
                path.unlink()
        shutil.rmtree(data_dir / FOLDER)


def daemon_settings(data_dir: Path) -> dict[str, str]:
    return layout.daemon_settings(_host_folder(data_dir)) if is_secure(data_dir) else {}


def access_to(data_dir: Path) -> Access:
    """Raise LocalFailure if the CA or the cluster key can't be read."""
    if not is_secure(data_dir):
        return {}
    folder = data_dir / FOLDER
    try:
        ssl = client_ssl(None, None, str(folder / layout.CA))
        return {"ssl": ssl, "cluster_key": ClusterKey.load(folder / layout.CLUSTER_KEY)}
    except (UsageError, BadRequest) as error:
        raise LocalFailure(
            f"{error}; restore the file, or create new ones, which keeps the data: remove {folder}, and run "
            f"{restart_command(data_dir)}"
        ) from None


def restart_command(data_dir: Path) -> str:
    option = f"--data-dir {shlex.quote(str(data_dir))}"
    return f"`raftkv local down {option} && raftkv local up --secure {option}`"


def client_options(data_dir: Path) -> list[str]:
    """Return the options with which raftkv-kv logs in as the admin."""
    ca, secret = str(data_dir / FOLDER / layout.CA), str(_secret_path(data_dir))
    return ["--tls-ca", ca, "--user", ADMIN, "--password-file", secret] if is_secure(data_dir) else []


def redis_command(data_dir: Path, address: str) -> str:
    """Return a shell command that logs redis-cli in as the admin, and keeps the secret out of the process list."""
    host, _, port = address.rpartition(":")
    options = ["--tls", "--cacert", str(data_dir / FOLDER / layout.CA), "--user", ADMIN, "-h", host, "-p", port]
    return f'REDISCLI_AUTH="$(cat {shlex.quote(str(_secret_path(data_dir)))})" redis-cli {shlex.join(options)}'


async def settle_admin(
    data_dir: Path, state: LocalState, timeout_s: float, say: Callable[[str], None], *, repairs: bool
) -> None:
    """Make sure that authentication is on, and that admin.secret logs in an admin. Raise LocalFailure.

    What the user has changed since then is only reported, unless `repairs` is true.
    """
    from raftkv.client.admin.controllers import Controllers

    access, path = access_to(data_dir), _secret_path(data_dir)
    again = f"`raftkv local up --secure --data-dir {shlex.quote(str(data_dir))}`"
    try:
        async with Controllers(state.controllers, timeout_s=timeout_s, **access) as client:
            table = await client.users()
            admin = next((user for user in table.users if user.name == ADMIN), None)
            works = _is_admin(admin) and await _logs_in(data_dir, state, access, timeout_s)
            if path.exists() and not repairs:
                if not works:
                    say(f"{path} no longer logs in an admin; {again} creates a new secret")
                if table.mode != "on":
                    say(f"the authentication mode is {table.mode}; {again} turns it on")
                return
            secret = None
            if not works:
                secret = await _create_admin(client, admin, say)
            if table.mode != "on":
                say("turning authentication on")
                await client.set_auth("on")
    except RaftKVError as error:
        raise LocalFailure(f"can't set up authentication: {error}; run {again} again", exit_code_of(error)) from None
    if secret is not None:
        temporary = path.with_name(f"{path.name}.new")
        temporary.unlink(missing_ok=True)
        write_new(temporary, f"{secret}\n".encode())
        temporary.replace(path)


async def _create_admin(client: Controllers, admin: UserInfo | None, say: Callable[[str], None]) -> str:
    """Return a new secret. A credential is kept only if there is room, and if its holder is an admin already."""
    keeps_old = admin is not None and _is_admin(admin) and admin.secrets + admin.certificate == 1
    if admin is not None:
        say(f"adding a secret to user {ADMIN}" if keeps_old else f"replacing the credentials of user {ADMIN}")
    secret = (await client.new_secret(ADMIN, keep_old=keeps_old)).secret
    await client.allow(ADMIN, "admin")
    await client.confirm_users()
    return secret


def _is_admin(user: UserInfo | None) -> bool:
    return user is not None and any("admin" in grant.permissions for grant in user.grants)


async def _logs_in(data_dir: Path, state: LocalState, access: Access, timeout_s: float) -> bool:
    from raftkv.client.admin.controllers import Controllers

    try:
        login: Access = {"user": ADMIN, "password": _secret_path(data_dir).read_text(encoding="utf-8").strip()}
        async with Controllers(state.controllers, timeout_s=timeout_s, ssl=access["ssl"], **login) as client:
            await client.users()
    except (FileNotFoundError, UnicodeError, BadRequest, NotAuthenticated, Denied):
        return False
    return True


def _host_folder(data_dir: Path) -> Path:
    return data_dir / FOLDER / layout.HOSTS / HOST


def _secret_path(data_dir: Path) -> Path:
    return data_dir / FOLDER / ADMIN_SECRET
