"""`raftkv node`: runs the daemons that the controllers assign to one machine (docs/decisions/0036-nodes.md).

    node       the node: reports to the controllers, and follows their orders
    options    its validated options, and those of each daemon
    directory  its data directory: what it has recorded, and the replicas' directories
    children   starts, restarts, stops and deletes the replicas
    hangs      tells a daemon that hangs from one that is slow
    redis_port keeps its Redis address served
    forwarding copies a Redis client's bytes to and from another node's daemon, which redis_proxy chooses
    front      answers at the node's address while no controller runs there
    seeds      finds out what is wrong with the addresses in `--join`
    launcher   starts daemons as child processes
    metrics    its probes, metrics and Prometheus service discovery
    process    the operating-system process: signals, ports, exit status; init_process is a container's PID 1

The other ends are `daemons/process/supervised.py`, in each child, and `daemons/controller/reconciler.py`, in the
controllers' leader. A node decides nothing about placement, and never imports the storage engine.
"""
