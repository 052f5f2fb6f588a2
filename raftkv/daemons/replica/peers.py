"""The links between this replica and the others of its group, and the check of who is at the other end.

Each replica dials every other one and sends its own messages on that link. Only a follower answers its leader on the
leader's link: then each message carries TCP's acknowledgement of the one before, which halves the packets.

Every link begins with a hello both ways. A hello is checked against this replica's identity and, once the group is
formed, against the store ids of its membership: nothing that a foreign or wiped replica says ever reaches the core.

The log says who the members are and where they live. But only a *committed* removal sends a replica away, and one that
was admitted later than this replica knows of is heard: this replica may be behind, and the others may need its vote. A
replica that comes up at another address is answered there at once, since all of them may have moved.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from raftkv.daemons.claims import Claims
from raftkv.daemons.options import ELECTION_TIMEOUT_MS_FOR_LEASES, DaemonOptions
from raftkv.daemons.replica.formation import Formation
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.channel import Channel
from raftkv.protocol.connection import Connection
from raftkv.protocol.errors import (
    BadVersion,
    Malformed,
    RaftKVError,
    ReplicaMustBeReplaced,
    WrongCluster,
    WrongPeer,
)
from raftkv.protocol.levels import MEMBERS_LEVEL, too_old
from raftkv.protocol.messages import (
    PROTOCOL_VERSION,
    Hello,
    decode_raft,
    encode_hello_reply,
)
from raftkv.protocol.peer_link import PeerLink
from raftkv.raft.level import Level
from raftkv.raft.membership import FIRST_GIVEN, NOBODY, Membership, Seat
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.peers")

SILENT_MS = 2_000
"""A replica that its leader hasn't heard from for this time counts as silent. The group's level can't be raised then:
the replica may come back with an old release."""
BOOT_BYTES = 8
WAITING_S_MAX = 5.0
"""A daemon that waits to be admitted asks again every second. After this time without a question it counts as gone."""
WAITING_MAX = 100


class Waiting(NamedTuple):
    """A daemon with an empty directory that asked at `asked_s` (loop time) to be admitted."""

    place: int
    address: str
    asked_s: float


class Peers:
    """Links to the peers of one replica, before and after it has a membership.

    `on_formed(membership, hello)` is called when a replica with a new directory learns its group's membership: from the
    hello of a member, or None if the group is new. The replica then belongs to it once `attach` is called.
    """

    def __init__(
        self,
        options: DaemonOptions,
        store: Store,
        rng: random.Random,
        tasks: Tasks,
        *,
        formed: bool,
        on_formed: Callable[[Membership, Hello | None], None],
        fatal: Callable[[str], None],
    ) -> None:
        self._options = options
        self._store = store
        self._rng = rng
        self._tasks = tasks
        self._fatal = fatal
        self._on_formed = on_formed
        self._boot = rng.randbytes(BOOT_BYTES)
        self._started = False
        self.replica: Replica | None = None
        store_id = store.identity.store_id
        self._formation = None if formed else Formation(options.replica, store_id, options.peers)
        self.admission: str | None = None
        """Why this replica isn't taken into its group, and which command admits it; None unless it waits for that."""
        self._hellos: dict[int, Hello] = {}
        """The last hello of each replica, by its number."""
        self._waiting: dict[bytes, Waiting] = {}
        """The daemons that ask to be admitted, by store id."""
        self._inbound: dict[int, tuple[Connection, Hello]] = {}
        self._admitted: dict[int, Hello] = {}
        """The hello of each peer's process that was admitted last, even if its connection has been lost since."""
        self.claims = Claims()
        self._up: dict[int, bytes] = {}
        """The links that are up: by the peer's number, the `boot` of the process at the other end."""
        self._regressed: dict[int, str] = {}
        self._warned: dict[int, str] = {}
        self._foreign_to: set[int] = set()
        self._links = {peer: self._link(peer) for peer in sorted(options.peers) if peer != options.replica}

    def _link(self, peer: int) -> PeerLink:
        return PeerLink(
            self._addresses(peer),
            partial(self.hello_to_peer, peer),
            rng=self._rng,
            on_up=partial(self._link_up, peer),
            on_down=partial(self._link_down, peer),
            on_refused=partial(self._link_refused, peer),
            on_message=partial(self._answered, peer),
            ssl=self._options.client_ssl,
        )

    # ---- life

    def start(self) -> None:
        self._started = True
        for link in self._links.values():
            link.start()
        self._try_alone()

    def close(self) -> None:
        for link in self._links.values():
            link.close()
        for connection, _ in list(self._inbound.values()):
            connection.close()

    def attach(self, replica: Replica) -> None:
        """Take note that this replica belongs to its group, and what its log says of the members."""
        self.replica = replica
        self._formation = self.admission = None
        replica.on_membership = self.membership_changed
        self.membership_changed()

    def identity_changed(self) -> None:
        """Open all links again, so that this replica tells its peers its new identity.

        Call this when the cluster id becomes known or the group is formed.
        """
        for link in self._links.values():
            link.reconnect()
        self._try_alone()

    def missing(self) -> tuple[int, ...]:
        """Return the peers from which this replica still has to hear before its new group is formed."""
        return self._formation.missing if self._formation is not None else ()

    @property
    def all_tried(self) -> bool:
        """Whether an attempt to open each link has ended: the link has come up, was refused or has failed."""
        return all(link.tried for link in self._links.values())

    @property
    def majority_up(self) -> bool:
        """Whether this replica and the peers that it has a link to could elect a leader."""
        voters = self._options.peers if self.replica is None else self.replica.raft.membership.voters
        return 2 * len([voter for voter in voters if voter in self._up or voter == self.number]) > len(voters)

    # ---- who the members are, and where they live

    @property
    def number(self) -> int:
        """The number by which Raft knows this replica."""
        return self._store.identity.number

    def membership_changed(self) -> None:
        """Open links to new members, and close those to replicas whose removal is committed, after telling them."""
        assert self.replica is not None
        membership, committed = self.replica.raft.membership, self.replica.raft.committed_membership
        self._hellos = {number: hello for number, hello in self._hellos.items() if self._has(number, hello)}
        self._admitted = {number: hello for number, hello in self._admitted.items() if self._has(number, hello)}
        wanted = {*membership.members, *committed.members, *self._hellos}
        wanted.discard(self.number)
        for number in sorted(self._links.keys() - wanted):
            self._links.pop(number).close()
            self._up.pop(number, None)
        for number, (connection, hello) in sorted(self._inbound.items(), key=lambda item: item[0]):
            if not self._has(number, hello):
                del self._inbound[number]
                reason = self._removed(hello) if hello.formed else self._unknown(hello)
                connection.refuse(ReplicaMustBeReplaced(reason))
        for number in sorted(wanted):
            addresses = self._addresses(number)
            if not addresses:
                continue  # early entries of the log don't say where members live; if it still lives, it dials this one
            link = self._links.get(number)
            if link is None:
                link = self._links[number] = self._link(number)
                if self._started:
                    link.start()
                continue
            link.addresses = addresses
            known = self._hellos.get(number)
            if (known is None or not known.formed) and number in committed.members:
                link.reconnect()  # by the next hello it learns that it is admitted, also if one is under way

    def _has(self, number: int, hello: Hello) -> bool:
        """Whether the replica that said `hello` still has this number, as far as is known here.

        If the entry that admits a store is cut off the log, the next store to be admitted gets the same number. A
        replica that has begun to take part was admitted for good, whatever an entry says that isn't committed.
        """
        assert self.replica is not None
        membership, committed = self.replica.raft.membership, self.replica.raft.committed_membership
        if hello.formed:
            return not committed.is_removed(number) and committed.store_of(number) in (None, hello.store_id)
        return hello.store_id in (membership.store_of(number), committed.store_of(number))

    def _addresses(self, number: int) -> tuple[str, ...]:
        """Return where a replica may be: where it said last that it is, what the log says, and what `--peers` says."""
        hello, seat, hint = self._hellos.get(number), self._seat(number), self._options.peers.get(number)
        found = [hello.address if hello is not None else "", seat.address if seat is not None else "", hint]
        return tuple(dict.fromkeys(address for address in found if address))

    def _seat(self, number: int) -> Seat | None:
        if self.replica is None:
            return None
        raft = self.replica.raft
        return raft.membership.seat_of(number) or raft.committed_membership.seat_of(number)

    def address_of(self, peer: int) -> str | None:
        """Return the address at which others reach the replica with this number; None if it isn't known."""
        if peer == self.number:
            return self._options.address
        return next(iter(self._addresses(peer)), None)

    def place_of(self, peer: int) -> int:
        """Return the place of the replica with this number, by which operators know it."""
        seat, hello = self._seat(peer), self._hellos.get(peer)
        if seat is not None:
            return seat.place
        return peer if hello is None else hello.replica

    def seats(self) -> tuple[Seat, ...]:
        """Return where the members live, as far as this replica knows.

        What a member once said of itself may be older than what the log says. So it counts only while there is a
        connection with the member.
        """
        assert self.replica is not None
        membership = self.replica.raft.membership
        heard = {self.number, *self._up, *self._inbound}
        seats = []
        for member in membership.members:
            logged = membership.seat_of(member)
            if logged is None or member in heard:
                logged = Seat(member, membership.place_of(member), self.address_of(member) or "")
            seats.append(logged)
        return tuple(seats)

    def waiting(self) -> list[Waiting]:
        """Return the daemons that ask to be admitted, by place."""
        if not self._waiting:
            return []
        now_s = asyncio.get_running_loop().time()
        known = () if self.replica is None else dict(self.replica.raft.membership.stores).values()
        self._waiting = {
            store: waiting
            for store, waiting in self._waiting.items()
            if now_s - waiting.asked_s <= WAITING_S_MAX and store not in known
        }
        return sorted(self._waiting.values())

    # ---- what we say

    def hello(self) -> Hello:
        """Return how this replica introduces itself to clients."""
        store = self._store
        identity = store.identity
        formed = self.replica is not None
        return Hello(
            version=PROTOCOL_VERSION,
            cluster_id=identity.cluster_id,
            role=self._options.role,
            gid=self._options.gid,
            replica=self._options.replica,
            store_id=identity.store_id,
            purpose="peer",
            formed=formed,
            peers=sorted(self._options.peers),
            level=store.level.number,
            highest=store.release.highest,
            release=store.release.name,
            number=identity.number if formed else -1,
            address=self._options.address,
            boot=self._boot,
            breaks_leases=self._options.breaks_leases,
        )

    def hello_to_peer(self, peer: int) -> Hello:
        """Return how this replica introduces itself to a peer, which also needs to know who the members are."""
        hello = self.hello()
        if self.replica is not None:
            raft = self.replica.raft
            hello.membership = raft.committed_membership
            known = self._hellos.get(peer)
            said = known.store_id if known is not None and known.formed else None
            hello.meant = raft.committed_membership.store_of(peer) or said or raft.membership.store_of(peer) or b""
            if hello.level < MEMBERS_LEVEL and raft.membership.given < FIRST_GIVEN:
                hello.stores = list(raft.membership.stores)
        return hello

    def send(self, peer: int, frame: bytes) -> None:
        """Send a frame to `peer`, or drop it if there is no link: Raft copes with loss."""
        boot = self._up.get(peer)
        if boot is None:
            return
        if boot and self.replica is not None and self.replica.raft.leader == peer:  # release 0.1.0 has no `boot`
            inbound = self._inbound.get(peer)
            if inbound is not None and inbound[1].boot == boot and not inbound[0].congested:
                inbound[0].send_now(frame)
                return
        self._links[peer].send(frame)

    # ---- levels

    @property
    def level(self) -> Level:
        """The group's level, which says which commands and formats its replicas may use."""
        return self._store.level

    def known_by_all(self) -> int | None:
        """The highest level that every replica of the group knows; None until each of them has said what it knows."""
        assert self.replica is not None
        others = [member for member in self.replica.raft.membership.members if member != self.number]
        if not all(member in self._hellos for member in others):
            return None
        return min([self._store.release.highest, *(self._hellos[member].highest for member in others)])

    def lagging(self, level: Level) -> str | None:
        """Return, in words for people, why the group can't go to `level` yet; None if it can.

        The reason is a replica that doesn't know the level, or that is silent.
        """
        assert self.replica is not None
        now_ms = self.replica.now_ms()
        progress = self.replica.raft.peer_progress()
        for peer in self.replica.raft.membership.members:
            if peer == self.number:
                continue
            place = self._options.place(self.place_of(peer))
            who = f"{place} at {self.address_of(peer)}"
            if peer not in self._up or peer not in progress or now_ms - progress[peer][3] > SILENT_MS:
                return (
                    f"{who} is silent: start it again, or remove it if its disk is lost (`raftkv-ctl remove {place}`)"
                )
            hello = self._hellos[peer]
            if hello.highest < level.number:
                return too_old(who, hello.release, level)
        return None

    # ---- what they say

    def admit(self, connection: Connection, hello: Hello, admitted: Callable[[int], None]) -> None:
        """Check a peer's hello on an inbound connection, answer it, and call `admitted` with the peer's number.

        Raise an error to refuse it. If another process answers for the same store the check takes a moment.
        """
        if hello.meant not in (b"", self._store.identity.store_id):
            self._look_for(hello)
            raise WrongPeer(f"{self._options.name} has another data directory than the one that is meant")
        number = self._check(hello)
        before = self._inbound.get(number)
        if before is not None and hello.formed and before[1].store_id != hello.store_id:
            before = (
                None  # that one only waits, and was to have this number by an entry that can't be committed any more
            )
        if before is not None and not before[0].closing and hello.boot and before[1].boot not in (b"", hello.boot):
            self._tasks.start(self._admit_unless_copy(connection, hello, before[1], admitted), "copy-check")
        else:
            self._accept(connection, hello, number, admitted)

    def _look_for(self, hello: Hello) -> None:
        """Dial a member that looks for this replica's predecessor, to hear from it that this replica must be admitted.

        All members may have left the addresses in `--peers`.
        """
        options, link = self._options, self._links.get(hello.replica)
        is_member = hello.formed and (hello.role, hello.gid) == (options.role, options.gid)
        if self.replica is None and is_member and hello.address and link is not None:
            link.moved(tuple(dict.fromkeys((hello.address, *link.addresses))))
            if self._up.get(hello.replica, hello.boot) != hello.boot:
                link.reconnect()  # the process at its other end is gone, maybe without a word

    async def _admit_unless_copy(
        self, connection: Connection, hello: Hello, before: Hello, admitted: Callable[[int], None]
    ) -> None:
        """Admit a peer although a connection of another process with its store is open, unless that process answers.

        If it does, the peer runs on a copy of the directory: both would vote. Or two daemons with empty directories
        want the same place in a new group. Otherwise the old process has died without a word, as in a power failure.
        """
        there = await self.who_is_at(before.address)
        if connection.closing:
            return
        try:
            if there is not None and (there.store_id, there.boot) == (before.store_id, before.boot):
                if hello.store_id != before.store_id:
                    place = self._options.place(hello.replica)
                    raise WrongPeer(f"the daemon at {before.address} is {place}, too: stop one of them")
                raise ReplicaMustBeReplaced(
                    f"its data directory is a copy of one that is in use: the process at {before.address} answers for "
                    "it. Stop this one; to have another replica, start it with an empty directory"
                )
            self._accept(connection, hello, self._check(hello), admitted)
        except RaftKVError as error:
            log.error("%s: refuses %s at %s: %s", self._options.name, hello, hello.address, error)
            connection.refuse(error)

    async def who_is_at(self, address: str) -> Hello | None:
        """Return the hello of the daemon at `address`; None if nobody answers there."""
        try:
            channel = await Channel.open(address, Hello.of_client(), ssl=self._options.client_ssl)
        except (RaftKVError, OSError):
            return None
        channel.close()
        return channel.server_hello

    def _accept(self, connection: Connection, hello: Hello, number: int, admitted: Callable[[int], None]) -> None:
        previous = self._inbound.get(number)
        if previous is not None and previous[0] is not connection:
            if not hello.boot or hello.boot != previous[1].boot:
                now_s = asyncio.get_running_loop().time()
                doubled = self.claims.replaced(hello.replica, previous[0].peername, connection.peername, now_s)
                if doubled is not None:
                    log.error("%s: %s", self._options.name, doubled)
            previous[0].close()
        self._inbound[number] = connection, hello
        self._admitted[number] = hello
        connection.send(encode_hello_reply(self.hello_to_peer(number)))
        admitted(number)
        self._heard(number, hello)
        link = self._links.get(number)
        if link is not None:
            link.hurry()

    def inbound_lost(self, peer: int, connection: Connection) -> None:
        if peer in self._inbound and self._inbound[peer][0] is connection:
            del self._inbound[peer]

    def on_frame(self, peer: int, frame: list[Any]) -> None:
        """Give the core the message that a frame on an admitted peer's connection holds.

        Raise Malformed if it isn't a message of that peer.
        """
        message = decode_raft(frame)
        if message.source != peer:
            raise Malformed(f"replica {peer} sent a message in the name of replica {message.source}")
        if self.replica is not None:
            self.replica.step(message)

    def _answered(self, peer: int, frame: list[Any]) -> None:
        """Take a frame that has come back on this replica's own link, if the process there is the admitted one.

        To be dialled isn't enough: only `admit` finds out whether a process runs on a copy of a directory.
        """
        admitted = self._admitted.get(peer)
        if admitted is not None and admitted.boot == self._up.get(peer):
            self.on_frame(peer, frame)

    def regressed(self, peer: int, reason: str) -> None:
        """Refuse `peer` from now on, and tell it why: it has lost entries that it had acknowledged."""
        self._regressed[peer] = f"{self._options.place(self.place_of(peer))} must be replaced: {reason}"
        self._admitted.pop(peer, None)
        connection, _ = self._inbound.pop(peer, (None, None))
        if connection is not None:
            connection.refuse(ReplicaMustBeReplaced(self._regressed[peer]))

    def _check(self, hello: Hello) -> int:
        """Return the number of the replica that says `hello`.

        Raise an error that says why, unless it is another replica of this group, on its own store.
        """
        mine = self._store.identity
        options = self._options
        if hello.version != PROTOCOL_VERSION:
            raise BadVersion(PROTOCOL_VERSION, hello.version)
        if mine.cluster_id and hello.cluster_id and mine.cluster_id != hello.cluster_id:
            raise WrongCluster(mine.cluster_id, hello.cluster_id)
        if (hello.role, hello.gid) != (options.role, options.gid):
            raise WrongPeer(
                f"{options.name} takes no messages from a {hello.role}"
                + (f" of group {hello.gid}" if hello.gid else "")
            )
        if hello.breaks_leases and options.reads == "lease":
            raise WrongPeer(
                f"{options.name} runs with --reads lease, so {options.place(hello.replica)} needs an "
                f"--election-timeout of at least {ELECTION_TIMEOUT_MS_FOR_LEASES}ms; restart it with one"
            )
        if self._store.level.number < MEMBERS_LEVEL and (self.replica is None or not hello.boot):
            self._check_hints(hello)
        number = self._number_of(hello)
        self._check_levels(hello)
        return number

    def _check_hints(self, hello: Hello) -> None:
        """Raise WrongPeer unless the replica was started with the same `--peers`, on which a new group has to agree."""
        options = self._options
        if self.replica is None and hello.formed:
            return  # it says who the members are
        if hello.replica not in options.peers or hello.replica == options.replica:
            raise WrongPeer(f"{options.name} has no peer with id {hello.replica}")
        if list(hello.peers) != sorted(options.peers):
            raise WrongPeer(
                f"{options.name} has peers {sorted(options.peers)}, replica {hello.replica} has {list(hello.peers)}"
            )

    def _number_of(self, hello: Hello) -> int:
        """Return the number of the replica that says `hello`. Raise ReplicaMustBeReplaced if it isn't a member."""
        if self.replica is None:
            return hello.number if hello.number >= 0 else hello.replica
        raft = self.replica.raft
        committed = raft.committed_membership
        number = raft.membership.replica_of(hello.store_id)
        if number is None:
            number = committed.replica_of(hello.store_id)
        if number is not None and hello.number in (NOBODY, number):
            if number in self._regressed:
                raise ReplicaMustBeReplaced(self._regressed[number])
            return number
        if not hello.formed:
            if len(self._waiting) >= WAITING_MAX:
                self._waiting.clear()  # those that still wait ask again
            self._waiting[hello.store_id] = Waiting(hello.replica, hello.address, asyncio.get_running_loop().time())
            raise ReplicaMustBeReplaced(self._unknown(hello))
        if hello.number > committed.given:
            return hello.number  # admitted later than this replica knows of
        raise ReplicaMustBeReplaced(self._removed(hello))

    def _unknown(self, hello: Hello) -> str:
        """Return why a replica with a new directory isn't taken into the formed group, and what to do."""
        place = self._options.place(hello.replica)
        address = hello.address or "HOST:PORT"
        assert self.replica is not None
        if self.replica.raft.membership.at(hello.replica):
            text = (
                f"the group knows {place} with another data directory than that at {address}, which is empty or foreign"
            )
            command = f"raftkv-ctl replace {place} {address}"
        else:
            text = f"the group has no {place}"
            command = f"raftkv-ctl add {place}={address}"
        return f"{text}. `{command}` lets the daemon there in; or bring its own directory back"

    def _removed(self, hello: Hello) -> str:
        place = self._options.place(hello.replica)
        where = f"that at {hello.address}" if hello.address else "this one"
        return (
            f"the group knows {place} with another data directory than {where}, or not any more: it was removed or "
            "replaced. A daemon with an empty directory can be admitted again"
        )

    def _check_levels(self, hello: Hello) -> None:
        """Raise WrongPeer if the peer's release is too old for the group. End the process if this replica's own is."""
        level, mine = self._store.level, self._store.release
        if hello.highest < level.number:
            raise WrongPeer(too_old(str(hello), hello.release, level))
        if hello.level > mine.highest:
            self._fatal(too_old(self._options.name, mine.name, Level(hello.level, hello.release)))

    def _heard(self, number: int, hello: Hello) -> None:
        """Take note of a replica's hello: what it runs, where it is, and whether it belongs to a group."""
        is_known = number in self._hellos
        self._hellos[number] = hello
        if hello.formed and self._waiting:  # it may have its own directory back
            self._waiting = {store: each for store, each in self._waiting.items() if each.address != hello.address}
        link = self._links.get(number)
        if link is not None and hello.boot and self._up.get(number) != hello.boot:
            link.moved(self._addresses(number))  # it has started again, maybe elsewhere
        elif link is None and self.replica is not None and not is_known:
            self.membership_changed()  # it was admitted later than this replica knows of
        if self._formation is not None and (hello.formed or self.may_form):
            membership = self._formation.heard(hello)
            if membership is not None:
                self._on_formed(membership, hello if hello.formed else None)

    @property
    def may_form(self) -> bool:
        """Whether a new group may form. Controllers may at once: they make the cluster. Others must know its id.

        A replica that a group has admitted learns the id from its members.
        """
        return self._options.role == "controller" or bool(self._store.identity.cluster_id)

    def _try_alone(self) -> None:
        if self._formation is not None and self.may_form:
            membership = self._formation.alone()
            if membership is not None:
                self._on_formed(membership, None)

    # ---- link events

    def _link_up(self, peer: int, reply: Hello) -> None:
        place = self.place_of(peer)
        if reply.replica != place:
            raise WrongPeer(f"replica {place} should be there, and it is replica {reply.replica}: check --peers")
        try:
            number = self._check(reply)
        except ReplicaMustBeReplaced as error:
            # The other replica must be replaced, not this one. It is told so when it dials this one.
            raise WrongPeer(f"it must be replaced: {error}") from None
        if self.replica is not None and number != peer:
            raise WrongPeer(f"replica {place} should be there, and it has another data directory")
        self._warned.pop(peer, None)
        self._foreign_to.discard(peer)
        self._up[peer] = reply.boot
        self._heard(number, reply)
        if self.replica is not None:
            self.replica.peer_up(peer)

    def _link_down(self, peer: int) -> None:
        self._up.pop(peer, None)
        if self.replica is not None:
            self.replica.peer_down(peer)

    def _link_refused(self, peer: int, error: RaftKVError) -> None:
        who = f"replica {self.place_of(peer)}"
        if isinstance(error, ReplicaMustBeReplaced) and self._formation is not None:
            self._formation.refused_by(peer)
            self.wait(str(error))
        elif isinstance(error, ReplicaMustBeReplaced):
            self._fatal(f"{self._options.name}: refused by {who}: {error}")
        elif isinstance(error, WrongCluster) and self._is_foreign_to_all(peer):
            self._fatal(f"{self._options.name}: refused by all other replicas: {error}, and --data-dir")
        elif self._links[peer].address != self._options.address:  # else it was replaced by this replica
            self._warn(peer, f"no link with {who} at {self._links[peer].address}: {error}")

    def wait(self, reason: str) -> None:
        """Note that the group exists without this replica, which has a new directory and waits to be admitted."""
        if self.admission != reason:
            self.admission = reason
            log.warning("%s waits to be admitted: %s", self._options.name, reason)

    def _is_foreign_to_all(self, peer: int) -> bool:
        """Note that `peer` says this replica is of another cluster. Return whether all other replicas say so."""
        self._foreign_to.add(peer)
        return len(self._foreign_to) == len(self._links)

    def _warn(self, peer: int, text: str) -> None:
        if self._warned.get(peer) != text:
            self._warned[peer] = text
            log.warning("%s: %s", self._options.name, text)
