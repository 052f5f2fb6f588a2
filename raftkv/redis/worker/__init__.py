"""The process that runs scripts. The daemon never imports this package.

process       the main loop and its resource limits
jobs          executes the commands of a batch, and those that its scripts call
lua/          the interpreter
"""
