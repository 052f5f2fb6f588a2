"""The data, programs, clients and daemons of releases 0.1.0 to 0.5.0, and nodes since 0.4.0, against this release."""
