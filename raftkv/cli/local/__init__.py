"""`raftkv local`: a whole cluster on this machine.

    command    the click commands
    cluster    starts, stops and describes the cluster
    ready      waits until the cluster serves
    members    adds and removes single replicas
    admission  has a group take in a daemon, or lets a replica leave
    state      the state file in the cluster's data directory, and the layout of its ports
    notes      a second file, because no field can be added to the state file
    traces     finds the cluster's processes if the state file can't be read
    wiping     deletes the data of stopped daemons

The processes of the cluster are the ordinary daemons, with ordinary options.
"""
