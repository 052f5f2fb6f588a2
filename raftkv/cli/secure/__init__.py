"""`raftkv secure`: certificates, the cluster key and settings for a cluster. `raftkv local up --secure` uses it too.

command    the click command, and the next steps that it prints
names      parses and checks host and user names
directory  the layout of the directory: creates, extends, renews and rotates it
staging    adds files to a directory so that an interrupted run leaves no partial result
authority  the CA and its certificates; the only module that imports `cryptography`, which is slow to import
"""
