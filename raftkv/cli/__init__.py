"""The command-line programs `raftkv`, `raftkv-kv` and `raftkv-ctl`. They reach servers only through `client/`.

The commands:

    kv/           those of `raftkv-kv`: one module for each command or small family, and one line in its index
    ctl/          those of `raftkv-ctl`, likewise
    tools/        the click commands of `raftkv`, such as the daemons, `local`, `secure` and `sim`

From arguments to an exit code:

    main          the entry points
    quick         the fast path of a one-shot get, put, append, delete or incr; it runs before the interpreter is loaded
    interpreter/  defines, parses and runs the commands of kv/ and ctl/, singly or as a script
    shell/        the interactive shell
    settings/     the settings file, credentials and TLS files; `client/settings.py` locates the cluster
    files/        the file formats of Import and Export
    output/       shared result types and output formats, and writing to standard output
    exit_codes    maps an error to an exit code and a one-line message
    interrupts    SIGINT and SIGTERM handling
"""
