"""The gateway's per-client state, apart from the socket.

login         the session's user, and the refusals of its commands
state         the session: protocol version, database, name, subscriptions
multi         the session's queued commands and watched keys
pauses        the sessions that CLIENT PAUSE suspends
"""
