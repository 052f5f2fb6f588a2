"""A simulated cluster of nodes: the controllers place, repair and balance the daemons while machines fail.

machine      a machine's power, disk and ports, its node process and that node's children
cluster      the machines of one run
operator     runs `init`, the operator's other commands, and the cleanup after the faults
census       what is true of the groups and nodes, whatever the reconciler believes
invariants   checks each decision when it is proposed, and each directory when it is deleted
convergence  the placement that the cluster must reach after the faults
nemesis      runs the faults, which are scripts
faults       faults of machines, processes, disks and the network, and operators' commands
ambushes     faults that wait for a rare moment, or that combine several failures
ailments     partial failures of processes, disks, names and ports
low_disks    disks that fill up under Redis clients' job queues
maintenance  drains, new disks, and the replacement of every machine
availability the groups that must serve requests
"""
