"""The Redis protocol (RESP2 and RESP3).

parser        decodes requests
replies       encodes replies
errors        the error policy: what is forwarded, and what a client is told
globs         patterns for keys and channels
"""
