"""The command-line programs `raftkv`, `raftkv-kv` and `raftkv-ctl`. They reach servers only through `client/`.

From arguments to an exit code:

    main           entry points; programs implements `raftkv-kv` and `raftkv-ctl`
    quick          fast path for one-shot get, put, append, delete and incr; runs before the modules below
    command_table  command definitions; the parser and the handlers are in commands/
    help           help text, grouped by topic and wrapped to the terminal
    words          tokenizer, quoting and escaping
    oneshot, script, shell/
                   the three modes: a single command, commands on standard input, the interactive shell
    calls          executes a parsed command, in all three modes
    session        settings and connections shared by a program's commands
    confirmation   confirmation prompts for destructive commands
    slips          refuses input that is probably a mistake
    interrupts     SIGINT and SIGTERM handling
    jobs/          runs and supervises the command of lock, elect, keep and watch
    output/        result types, output formats, and writing to standard output
    exit_codes     maps an error to an exit code and a one-line message
    denials        makes a denial name the permission that the whole command needs

Other commands of `raftkv`:

    node           all daemons of one machine
    daemons        controller, shardkv and coordinator; daemon_health implements `health`
    local/         a complete cluster on this machine
    demo/          a guided tour on a disposable cluster
    secure/        certificates, the cluster key and settings for real hosts
    top/           live monitor
    bench          front end of `raftkv/bench`
    verification   `sim` and `check`, the front ends of `raftkv/sim`
    manual/        shows and searches the pages of docs/
    completion     shell completion scripts

Helpers: lines (line reader), open_quote (multi-line script commands), config_file (option defaults from the
configuration file), tls_files (TLS options), written_path, credentials (user and key options, password prompt) and
server_packages (why a command can't run without rocksdict, xxhash and lupa).
`client/settings.py` reads the configuration file and locates the cluster. The modules reference and limits generate
docs/reference/commands.md and docs/reference/limits.md; reference uses catalogue, which lists all commands and options
as data.
"""
