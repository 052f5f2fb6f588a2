"""The commands of the two client programs: their handlers and their command table entries.

    data/      the commands of `raftkv-kv`
    admin/     the commands of `raftkv-ctl`
    index      which module has each command
    parsing    turns arguments into a call
    databases  applies --db to the keys and prefixes of a call
    pasting    the commands that messages suggest
    progress   progress bars

A one-shot command imports only the module that has its entry, but help, scripts and the shell import them all. Commands
with slow imports therefore keep their entries in a module NAME_table, which imports the handlers on first use.
`cli/command_table.py` defines the table, and `cli/programs.py` the two programs.
"""
