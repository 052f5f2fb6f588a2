"""Answers operators' questions about one daemon (`protocol/inspect_messages.py`).

    requests  dispatches INSPECT requests

What this package observes never influences a logged command.
"""
