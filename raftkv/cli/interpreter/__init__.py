"""The interpreter that `raftkv-kv` and `raftkv-ctl` share: from arguments or a line to a handler's result.

Defining commands:

    command_table  commands, their arguments and their options
    options        the typed values of a call's options
    index          loads only the commands that a run needs
    help           help text, grouped by topic and wrapped to the terminal

Parsing:

    words          the tokenizer, quoting and escaping
    parsing        turns words into a call
    databases      applies --db to the keys and prefixes of a call
    slips          refuses input that is probably a mistake

Running:

    programs       the main function: reads the settings, and selects the mode
    oneshot        runs the command on the command line
    script         runs commands from standard input; lines reads them, and open_quote joins those of one command
    calls          executes a call, for these two modes and for the shell
    session        the settings, connections and transaction that a program's commands share
    confirmation   asks before destructive commands

Messages:

    denials        makes a denial name the permission that the whole command needs
    pasting        builds the commands that messages suggest
"""
