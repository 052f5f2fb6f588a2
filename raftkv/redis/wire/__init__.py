"""The Redis protocol (RESP2 and RESP3).

parser        decodes requests
replies       encodes replies
errors        the error policy: when a command is forwarded, and which error reply the client gets
globs         glob patterns for keys and channels
"""
