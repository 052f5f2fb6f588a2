"""The commands for a cluster of nodes.

table     their command table entries
commands  Init, Nodes, Scale, Drain, Decommission and Repair
report    the output of Nodes
notes     what Lead, Join and Leave add on a cluster of nodes
"""
