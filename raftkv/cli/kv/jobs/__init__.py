"""Runs the command of `Lock`, `Elect`, `Keep` and `Watch` as a job: a process group and all its descendants.

job          starts the command, forwards signals, and waits until its processes are gone
guardian     a separate process that stops the job at its deadline, or when raftkv-kv dies
processes    finds and signals the processes of a job
orphans      adopts and reaps orphaned processes
terminal     job control: which process group is in the foreground
signals      temporary signal handlers
executables  checks that a command can be executed, and builds its environment
"""
