"""The data, programs, clients and daemons of releases 0.1.0 to 0.4.0, and the nodes of 0.4.0, against this release."""
