"""`raftkv node` as real processes.

`network` gives each machine a network namespace, `cluster` runs the nodes and the operator's commands, and `load` runs
clients and checks their history. `pytest -s tests/nodes/test_drill.py` prints the drill's figures, and
`test_chaos` injects random faults for as long as you like. Both use `drill`, and need root and iproute2.
"""
