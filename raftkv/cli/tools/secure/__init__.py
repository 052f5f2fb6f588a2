"""`raftkv secure` creates a cluster's credentials, and `raftkv setup` installs them on a host, and starts its node.

command     `raftkv secure`, and the next steps that it prints
names       parses and checks host and user names
directory   the layout of the directory: creates, extends, renews and rotates it; `raftkv local up --secure` uses it too
staging     writes files so that an interrupted run leaves no partial result
authority   the CA and its certificates; the only module that imports `cryptography`, which is slow to import
host_files  the one file that a host needs, and the list of the nodes' addresses
context     the administrator's context in the settings file
setup       `raftkv setup`: checks a host file against the machine, and installs it
node_env    reads and edits a node's environment file
service     the account and the systemd service of a node
"""
