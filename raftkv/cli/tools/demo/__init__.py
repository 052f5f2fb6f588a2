"""`raftkv demo`: three failures and an undo on a disposable cluster. The tutorial has the same tour to type.

command  the click command
stories  the steps, and the checks of their claims
sandbox  runs the commands in a temporary directory, and removes everything afterwards
stage    the transcript, and the live view
"""
