"""What the gateway remembers about a client, apart from its socket.

state         the session: protocol version, database, name, subscriptions
multi         its queued commands and watched keys
pauses        the sessions that CLIENT PAUSE suspends
"""
