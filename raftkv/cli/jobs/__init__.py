"""Runs the command of `Lock`, `Elect` and `Keep` as a job: a process group that must not outlive its lock.

job          starts the group, forwards signals, and waits until the group is gone
guardian     a separate process that stops the group at its deadline, or when raftkv-kv dies
terminal     job control: which process group is in the foreground
signals      temporary signal handlers
executables  checks that a command can be executed; also used by `Watch`
processes    finds the processes of a command; also used by `Watch`
"""
