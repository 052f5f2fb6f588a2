"""Selects the full backup and the increments that restore a time, and lists the periods that can be restored.

Functions raise BackupError and OSError. A numbered manifest with a chain promises that its place has the increments
from then on. Any other manifest is used alone once they are gone, because retention keeps none for it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import NamedTuple

from raftkv.backup.catalog import Catalog
from raftkv.backup.continuous.chains import Chain
from raftkv.backup.continuous.increments import Header, has_reached
from raftkv.backup.continuous.shelves import Shelf
from raftkv.backup.errors import BackupError, IncrementDamaged
from raftkv.backup.manifest import Manifest
from raftkv.protocol.limits import ID_BYTES


class Point(NamedTuple):
    """A state that can be restored: the full backup `base`, and the increments `numbers` of `chain`, up to `cut`."""

    base: Manifest
    chain: Chain
    numbers: range
    cut: Header

    @property
    def id(self) -> bytes:
        """Identifies the restore. It doesn't depend on the cut, so a resumed restore may go on to a later one."""
        return _replay_id(self.base)

    @property
    def manifest(self) -> Manifest:
        """The base's manifest, with the times of the cut."""
        cut = self.cut
        return self.base._replace(cluster_time_ms=cut.cluster_time_ms, made_ms=cut.made_ms, clock_ms=cut.taken_ms)


class Period(NamedTuple):
    """The Unix times from a chain's oldest full backup to its latest cut, and the number of its increments."""

    chain: bytes
    from_ms: int
    to_ms: int
    increments: int


def _replay_id(base: Manifest) -> bytes:
    return hashlib.sha256(b"increments after " + base.id).digest()[:ID_BYTES]


async def find_point(
    shelf: Shelf, catalog: Catalog, at_ms: int | None, is_resumed: Callable[[bytes], bool] = lambda _: False
) -> Point | None:
    """Return the latest cut, or the latest by `at_ms`; None if the full backup `catalog.latest(at_ms)` is to be used.

    `is_resumed(id)` says whether the restore with a `Point.id` or `Manifest.id` is in progress. Its base is preferred
    to a full backup that was made since it began, even in a later chain.
    """
    latest = catalog.latest(at_ms)
    earlier = [each for each in catalog.manifests.values() if each.chain and each.made_ms <= latest.made_ms]
    resumed = next((each for each in earlier if is_resumed(_replay_id(each))), None)
    if not (base := resumed or latest).chain or is_resumed(latest.id):
        return None
    chain = await Chain.open(shelf, base.chain)
    cut = await chain.last_cut(at_ms)
    is_promised = base in catalog.numbered.values()
    if cut is None or not has_reached(cut.positions, base.positions) or (_predates(cut, base) and not resumed):
        if is_promised and await chain.first_after(base.positions) is None:
            raise await _beginning_damage(chain)
        return None
    first = await chain.first_after(base.positions, cut.number + 1)
    if first is None and is_promised:
        raise await _beginning_damage(chain)
    return None if first is None else Point(base, chain, range(first, cut.number + 1), cut)


def _predates(cut: Header, base: Manifest) -> bool:
    """Whether a cut that has reached a full backup is the older one. Dates count last, because a clock may be wrong."""
    return tuple(cut.positions) == base.positions and cut.made_ms < base.made_ms


async def _beginning_damage(chain: Chain) -> IncrementDamaged:
    """Return why the chain doesn't reach back to a full backup."""
    try:
        await chain.header(chain.numbers.start or 1)
    except IncrementDamaged as damage:
        return damage
    return IncrementDamaged(chain.where(chain.numbers.start - 1), "is missing")


async def find_periods(
    shelf: Shelf, catalog: Catalog, on_error: Callable[[Exception], None] | None = None
) -> list[Period]:
    """Return the period of each chain that has a numbered full backup, oldest first. Only headers are verified.

    With `on_error`, a chain that can't be read is reported to that, and left out.
    """
    periods = []
    for id in sorted({each.chain for each in catalog.numbered.values() if each.chain}):
        try:
            periods.append(await _period(shelf, [each for each in catalog.numbered.values() if each.chain == id]))
        except (BackupError, OSError) as error:
            if on_error is None:
                raise
            on_error(error)
    return periods


async def _period(shelf: Shelf, bases: list[Manifest]) -> Period:
    chain = await Chain.open(shelf, bases[0].chain)
    if await chain.first_after(bases[0].positions) is None:
        raise await _beginning_damage(chain)
    cut = await chain.last_cut(None)
    return Period(chain.id, bases[0].made_ms, max(bases[-1].made_ms, cut.made_ms if cut else 0), len(chain.numbers))


async def tied_to(shelf: Shelf, manifest: Manifest) -> Manifest:
    """Return a new backup's manifest, without its chain unless the place that gets it has that chain's increments."""
    if manifest.chain and manifest.chain not in await shelf.chains():
        return manifest._replace(chain=b"", positions=())
    return manifest
