"""The command line: `raftkv`, `raftkv-kv`, `raftkv-ctl`. It talks to servers through `client/` alone.

From words to an exit code:

    main           the entry points; programs runs `raftkv-kv` and `raftkv-ctl`
    quick          the fast path of one-shot get, put, append, delete and incr, which runs before all that follows
    command_table  the grammar of commands; commands/ has what each one does
    help           their help, grouped by topic and wrapped to the terminal
    words          splits lines into words, and quotes them
    oneshot, script, shell/
                   one command, commands on standard input, commands that somebody types
    calls          the steps from a parsed command to its result, for all three
    session        settings and connections that the commands of a program share
    confirmation   asks before data is lost
    interrupts     what Ctrl-C does
    results, forms, printers
                   what a command gives, how that looks, and how it is written
    exit_codes     the exit code of an error, and its line for people

Other commands of `raftkv`:

    daemons        controller, shardkv and coordinator; daemon_health has `health`
    local/         a whole cluster on this machine
    top/           the live view
    bench          the command for `raftkv/bench`
    verification   `sim` and `check`, the commands for `raftkv/sim`
    completion     scripts for shells

And lines, open_quote, folding, config_file and tls_files: standard input line by line, commands of a script that have
several, long lines on terminals, the settings file as option defaults, the three options for TLS. `client/settings.py`
reads that file and finds the cluster. The modules reference and limits generate docs/commands.md and docs/limits.md;
reference uses catalogue, which has all commands and options as values.
"""
