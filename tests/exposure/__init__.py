"""What a client on the network can do with each listener, and what a packet capture shows.

Each test has a private network (`tests/nodes/network.py`), so it needs root and iproute2. `site` starts the programs on
its machines, `visits` finds their listening sockets and sends requests to them, and `capture` records the packets. The
tables are in `test_daemons` and `test_gateways`.
"""
