"""Connections that carry frames, and the limits on what they may use.

connection      framed connections over a transport, for clients and servers
listening       opens listening sockets, and accepts connections in batches
dialing         opens a connection: TCP, TLS and the handshake
channel         the client side: multiplexes requests
progress        extends a channel's timeouts while a large transfer advances
peer_link       the outbound link from a replica to a Raft peer
lookup          DNS resolution
happy_eyeballs  connects to a host with several addresses
tls_layer       the TLS layer between a transport and a connection
distrust        closes connections when a CA or a cluster key is removed
descriptors     limits the file descriptors that clients use in a daemon
holdings        limits the memory of their buffers
strangers       limits the CPU, connections and memory used before login
"""
