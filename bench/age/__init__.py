"""A year in an hour: what grows with a cluster's age. Run it as `python -m bench.age`.

parts        the five ways to age a cluster
subjects     the clusters, hand-started or on nodes, and how to restart a daemon and add a group
figures      measures a cluster
fast_clock   a controller whose cluster time runs faster
"""
