"""`raftkv local`: a complete cluster on this machine.

    command    the click commands
    cluster    starts, stops and describes the cluster
    ready      waits until the cluster is ready
    members    adds and removes individual replicas
    faults     kills, pauses, resumes and starts individual replicas
    logs       prints and follows the daemons' logs
    admission  runs the membership changes for `members`
    security   TLS, the cluster key and the admin user of a secure cluster
    state      the state file in the cluster's data directory, and the port layout
    notes      a second state file, because the format of the first is frozen
    traces     finds the cluster's processes if the state file can't be read
    stopped    tells a client on a terminal that the cluster is stopped
    wiping     deletes the data of stopped daemons

The cluster's processes are the ordinary daemons, with ordinary options.
"""
