"""Verifies the rows that the watch and lock clients have recorded (see watch_client.py), and computes their figures."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise

from bench.compare.measurements import CompareError, Figures
from bench.compare.watch_client import RESET
from raftkv.bench.histogram import Histogram

Row = tuple[int, int, int]


def delays(
    puts: Sequence[Row], events: Sequence[Row], watchers: int, prefixes: int, first: int, start_ns: int, rate: int
) -> Figures:
    """Return the delays from sending a put to each of its events, for the puts from number `first` on.

    The writer was to send `rate` puts per second from `start_ns`. Raise CompareError.
    """
    verify(events, watchers, prefixes, len(puts))
    _, sent_ns, acked_ns = zip(*sorted(puts), strict=True)
    counted = [(number, received_ns) for _, number, received_ns in events if number >= first]
    if not counted:
        raise CompareError("all watchers were reset, and none received an event during the measurement")
    measured = range(first, len(puts))
    after_ack = _histogram(received_ns - acked_ns[number] for number, received_ns in counted)
    details = {
        "acked_p50_ms": _ms(after_ack, 50),
        "acked_p99_ms": _ms(after_ack, 99),
        "put_p99_ms": _ms(_histogram(acked_ns[number] - sent_ns[number] for number in measured), 99),
        "lag_p99_ms": _ms(_histogram(sent_ns[n] - start_ns - n * 10**9 // rate for n in measured), 99),
        "events": len(counted),
        "resets": sum(number == RESET for _, number, _ in events),
    }
    took_s = (max(acked_ns) - start_ns) / 1e9 - first / rate
    return _figures(len(measured), took_s, (received_ns - sent_ns[number] for number, received_ns in counted), details)


def verify(events: Sequence[Row], watchers: int, prefixes: int, puts: int) -> None:
    """Raise CompareError unless each watcher got each put of its prefix exactly once. Only a reset excuses a gap."""
    received: list[list[int]] = [[] for _ in range(watchers)]
    for watcher, number, _ in events:
        received[watcher].append(number)
    for watcher, numbers in enumerate(received):
        got, expected = Counter(numbers), Counter(range(watcher % prefixes, puts, prefixes))
        was_reset = got.pop(RESET, 0)
        if extra := got - expected:
            raise CompareError(f"watcher {watcher} received put {min(extra)} twice, or for another prefix")
        if not was_reset and (missing := expected - got):
            raise CompareError(
                f"watcher {watcher} did not receive {len(missing)} of {len(expected)} events, first put {min(missing)}"
            )


def handovers(acquisitions: Sequence[Row], contenders: int, start_ns: int, seconds: float) -> Figures:
    """Return the handovers in the `seconds` from `start_ns`. Raise CompareError.

    A handover is an acquisition by another contender than the last holder. Its delay counts from that holder's release.
    """
    ordered = sorted(acquisitions, key=lambda row: row[2])
    pairs = [(last, row) for last, row in pairwise(ordered) if 0 <= row[2] - start_ns < seconds * 1e9]
    delays_ns = [row[2] - last[2] for last, row in pairs if row[0] != last[0]]
    if not delays_ns:
        raise CompareError("the lock was not handed over during the measurement; increase --seconds")
    counts = Counter(row[0] for _, row in pairs)
    details = {
        "repeats_per_s": (len(pairs) - len(delays_ns)) / seconds,
        "wait_p99_ms": _ms(_histogram(row[2] - row[1] for _, row in pairs), 99),
        "least_share_percent": 100 * min(counts[contender] for contender in range(contenders)) / len(pairs),
    }
    return _figures(len(delays_ns), seconds, delays_ns, details)


def _figures(count: int, seconds: float, delays_ns: Iterable[int], details: dict[str, float]) -> Figures:
    times = _histogram(delays_ns)
    mean_ms, max_ms = times.sum_ns / times.count / 1e6, times.max_ns / 1e6
    return Figures(count, count / seconds, mean_ms, _ms(times, 50), _ms(times, 99), max_ms, details=details)


def _histogram(times_ns: Iterable[int]) -> Histogram:
    """An event may precede its put's acknowledgement. That counts as no delay."""
    histogram = Histogram()
    for time_ns in times_ns:
        histogram.record(max(0, time_ns))
    return histogram


def _ms(times: Histogram, percent: int) -> float:
    return (times.percentile_ns(percent) or 0) / 1e6
