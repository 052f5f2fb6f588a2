"""This release against earlier ones: the data of all, and the programs, clients and daemons of the baseline."""
