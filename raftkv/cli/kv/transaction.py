"""The `raftkv-kv` commands for transactions: Begin, Commit, Abort, Txn. Lock is in `locks.py`.

Every command between Begin and Commit belongs to the session's transaction, even if the transaction has already been
aborted: such a command must never run outside it. Only Commit and Abort end the transaction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, CommandTable, InTransaction
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.forms import one_line_of
from raftkv.cli.output.results import Done, Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


def may_begin(table: CommandTable, line: bytes) -> bool:
    """Return whether a line, which may be malformed, was probably meant to be a Begin.

    If such a line fails, the lines after it must not run without their transaction. The first word that resembles the
    name of a command decides.
    """
    for word in line.decode("utf-8", "replace").lower().split():
        if not word.startswith("-") and (name := table.nearest(word)):
            return name == "begin"
    return False


async def begin(session: Session, call: Call) -> Result:
    """Open a transaction, to which the session's next commands then belong."""
    if session.one_shot:
        raise UsageError(
            "Begin: a transaction spans several commands; run them in the shell, or pass them on standard input"
        )
    txn = session.kv(call.options).transaction()
    txn.timeout_s = session.timeout_s(call.options)
    await txn.begin()
    session.transaction = txn
    return Done({"txid": txn.txid.hex()})


async def commit(session: Session, call: Call) -> Result:
    """Commit the session's transaction. Afterwards the session has none, even if the commit has failed."""
    try:
        txn = session.open_transaction(call.options)
        assert txn is not None
        await txn.commit()
        session.note_outcome(txn.txid, "committed")
    except BaseException:
        if session.transaction is not None:
            if session.transaction_failure is not None:
                await session.transaction.abort()
            if session.transaction.phase.value == "aborted":
                session.note_outcome(session.transaction.txid, "aborted")
        raise
    finally:
        session.transaction = session.transaction_failure = None
    return Done({"txid": txn.txid.hex()})


async def abort(session: Session, call: Call) -> Result:
    """End the session's transaction without writing anything."""
    await session.end_transaction()
    return Done()


async def txn(session: Session, call: Call) -> Result:
    """Return the outcome of a transaction (`Txn status`), or make the outcome final (`Txn resolve`)."""
    word, text = call.words
    question = word.decode("utf-8", "replace").lower()
    if question not in ("status", "resolve"):
        raise UsageError(f"Txn {show_word(word)}: expected Txn status TXID or Txn resolve TXID")
    try:
        txid = bytes.fromhex(text.decode("ascii"))
    except ValueError:
        txid = b""
    if len(txid) != 16 or len(text) != 32:
        what = f"{show_word(text)} is not a TXID: expected 32 hexadecimal digits, as printed by Begin"
        raise UsageError(f"Txn {question}: {what}")
    state = session.outcome_of(txid)
    if state is None:
        client = session.kv(call.options)
        state = str(await (client.resolve_txn(txid) if question == "resolve" else client.txn_status(txid)))
    return Done({"txid": txid.hex(), "state": state})


TRANSACTION_COMMANDS = (
    Command(
        "Begin",
        "start a transaction",
        begin,
        details=(
            "Put, Get, Delete, Mv, Scan and similar commands are part of the transaction until Commit or Abort.\n"
            "Prints OK TXID. Writes are buffered until Commit, but Get sees them (read-your-writes).\n"
            "A failed command aborts the transaction: later commands are refused, and Commit writes nothing.\n"
            "So Cas and --if-version are conditions of the whole transaction: if one fails, the exit code is 1.\n"
            "Available only in the shell and in scripts."
        ),
        examples=("Begin",),
        forms=one_line_of("OK {txid}"),
        in_transaction=InTransaction.REFUSED,
        topic="Transactions",
    ),
    Command(
        "Commit",
        "apply the transaction's writes atomically",
        commit,
        details=(
            "Exit code 7: conflict. Another client changed or locked a key that the transaction used. Nothing was\n"
            "written; retry the transaction.\n"
            "Exit code 6: outcome unknown. Don't retry until `Txn resolve TXID` has determined the outcome."
        ),
        examples=("Commit",),
        writes=True,
        in_transaction=InTransaction.NEEDED,
        topic="Transactions",
    ),
    Command(
        "Abort",
        "roll back the transaction, discarding its writes",
        abort,
        details="Rollback is a synonym.",
        examples=("Abort",),
        aliases=("rollback",),
        in_transaction=InTransaction.NEEDED,
        topic="Transactions",
    ),
    Command(
        "Txn",
        "print or resolve the outcome of a transaction",
        txn,
        (Argument("status|resolve", choices=("status", "resolve")), Argument("TXID", completes="txids")),
        details=(
            "status is read-only. It prints committed, aborted, pending (not decided yet), expired (over an hour old\n"
            "and possibly forgotten) or unknown (no server has a record: it is still open, or ended without writing).\n"
            "resolve makes the outcome final and prints committed or aborted; use it after exit code 6. It aborts a\n"
            "transaction that isn't committed yet, even if its client is alive. For a read-only transaction,\n"
            "aborted carries no information."
        ),
        examples=(
            "Txn status 0000000002faf080c2ce6f447ed4d57b",
            "Txn resolve 0000000002faf080c2ce6f447ed4d57b",
        ),
        forms=one_line_of("{state}"),
        in_transaction=InTransaction.BESIDE,
        topic="Transactions",
    ),
)
