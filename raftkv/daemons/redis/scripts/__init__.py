"""Scripts, and whatever else must not hold the event loop: it runs in a worker process, as one transaction.

In the daemon:

    commands      EVAL and SCRIPT as a connection sends them
    sources       the scripts that this node knows, by their hashes
    lanes         queues jobs by their keys
    runner        reads for them, and commits what they wrote
    pool          starts, lends and ends the workers

In a worker:

    worker        the process and its limits
    execution     carries out the commands of a batch, and those that its scripts call

Between them:

    messages      what they tell each other
"""
