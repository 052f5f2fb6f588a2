#!/usr/bin/env python3
"""Books a place in a room, unless the room is full. However many guests race, no room is overbooked.

raftkv local up
examples/booking.py blue ann
"""

import sys

import raftkv

PLACES = 2


def book(kv: raftkv.SyncRaftKV, room: str, guest: str) -> bool:
    """Return whether the guest has a place."""

    def attempt(txn: raftkv.SyncTransaction) -> bool:
        # Guests write different keys, but each has read the whole range. If another one books a place before the
        # commit, the commit fails, and this function runs again.
        guests = [found.text for _, found in txn.scan(f"room/{room}/")]
        if guest not in guests and len(guests) >= PLACES:
            return False
        txn.put(f"room/{room}/{guest}", guest)
        return True

    return kv.run_transaction(attempt)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: booking.py ROOM GUEST")
    try:
        with raftkv.connect() as kv:
            print("booked" if book(kv, sys.argv[1], sys.argv[2]) else "full")
    except raftkv.RaftKVError as error:
        sys.exit(f"booking.py: {error}")
