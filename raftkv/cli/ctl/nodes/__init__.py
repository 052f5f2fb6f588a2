"""The commands for a cluster of nodes.

init         Init
report       Nodes
scale        Scale
maintenance  Drain, Decommission and Repair
waiting      how Init, Scale and Decommission wait for their effect
notes        what Lead, Join and Leave add on a cluster of nodes
"""
