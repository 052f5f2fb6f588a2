"""`raftkv node` as real processes.

`network` gives each machine a network namespace, `cluster` runs the nodes and the operator's commands, and `load` runs
clients and checks their history. `pytest -s tests/nodes/test_drill.py` prints the drill's figures.

The drill uses those namespaces, and so needs root and iproute2.
"""
