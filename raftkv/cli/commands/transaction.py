"""The commands of `raftkv-kv` around a transaction: Begin, Commit, Abort, Lock, Txn.

Every command between Begin and Commit belongs to the session's transaction. That holds even if the transaction has been
aborted meanwhile: none of these commands may ever be carried out by itself. Only Commit and Abort end the transaction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.command_table import Argument, Call, Command, InTransaction
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.forms import one_line_of
from raftkv.cli.results import Done, Result
from raftkv.cli.words import show_word

if TYPE_CHECKING:
    from raftkv.cli.session import Session


async def begin(session: Session, call: Call) -> Result:
    """Open a transaction, to which the session's next commands then belong."""
    if session.one_shot:
        raise UsageError(
            "Begin: a transaction is several commands; type them in the shell, or give them on standard input"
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
            if session.broken is not None:
                await session.transaction.abort()
            if session.transaction.phase.value == "aborted":
                session.note_outcome(session.transaction.txid, "aborted")
        raise
    finally:
        session.transaction = session.broken = None
    return Done({"txid": txn.txid.hex()})


async def abort(session: Session, call: Call) -> Result:
    """End the session's transaction without writing anything."""
    await session.end_transaction()
    return Done()


async def lock(session: Session, call: Call) -> Result:
    """Lock keys, so that nobody else writes them until the transaction ends."""
    txn = session.open_transaction(call.options)
    assert txn is not None
    await txn.lock(*call.words)
    return Done()


async def txn(session: Session, call: Call) -> Result:
    """Return the outcome of a transaction (`Txn status`), or settle the outcome for good (`Txn resolve`)."""
    word, text = call.words
    question = word.decode("utf-8", "replace").lower()
    if question not in ("status", "resolve"):
        raise UsageError(f"Txn {show_word(word)}: there are Txn status TXID and Txn resolve TXID")
    try:
        txid = bytes.fromhex(text.decode("ascii"))
    except ValueError:
        txid = b""
    if len(txid) != 16 or len(text) != 32:
        what = f"{show_word(text)} is not a TXID: 32 hexadecimal digits, as Begin prints them"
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
            "Put, Get, Append and Delete belong to it until Commit or Abort.\n"
            "Prints OK TXID. Writes wait until Commit; Get shows them already. In the shell and in scripts."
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
            "Exit code 7: somebody else was first with a key that it used; nothing was written, run it again.\n"
            "Exit code 6: nobody could say; `Txn resolve TXID` settles it; it must not be run again before."
        ),
        examples=("Commit",),
        writes=True,
        in_transaction=InTransaction.NEEDED,
        topic="Transactions",
    ),
    Command(
        "Abort",
        "discard the transaction",
        abort,
        examples=("Abort",),
        in_transaction=InTransaction.NEEDED,
        topic="Transactions",
    ),
    Command(
        "Lock",
        "block other writers of KEYs until Commit or Abort",
        lock,
        (Argument("KEY", many=True, completes="keys"),),
        details=(
            "Others may still read them. Waits for whoever holds them, but takes them from a transaction that asked\n"
            "for its first lock later: that one ends with exit code 7, and is to be run again.\n"
            "The locks of a client that dies end within seconds, as long as a majority of the controllers is up."
        ),
        examples=("Lock account:1 account:2",),
        in_transaction=InTransaction.NEEDED,
        topic="Transactions",
    ),
    Command(
        "Txn",
        "print or settle the outcome of a transaction",
        txn,
        (Argument("status|resolve", choices=("status", "resolve")), Argument("TXID", completes="txids")),
        details=(
            "The outcome is committed, aborted, pending, expired or unknown.\n"
            "status only asks. pending: not decided yet. expired: over an hour old, and maybe forgotten.\n"
            "unknown: no server has heard of it: it is open still, or has ended without writing anything.\n"
            "resolve, after exit code 6: committed or aborted, from now on for ever. What nobody has committed is\n"
            "given up, also while its client is alive; of one that only read, aborted says nothing."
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
