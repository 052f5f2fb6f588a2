"""Old values, and undo. `raftkv/client/undo/` does the work.

changes    Changes
undoing    Undo
deletions  tells a user at a terminal whether and how a deletion can be undone
advice     turns the SDK's refusals into advice for the command line
"""
