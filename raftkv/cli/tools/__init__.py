"""The click commands of the program `raftkv`. `cli/main.py` lists them, and imports only the one that runs.

Servers:

    node             all daemons of one machine
    daemons          `controller`, `shardkv` and `coordinator`, and the option types that other commands share
    http             the HTTP gateway
    local/           a complete cluster on this machine
    demo/            a guided tour on a disposable cluster

Operations:

    secure/          `secure` and `setup`: certificates, the cluster key and settings for real hosts
    daemon_health    `health`, the health check of one daemon
    top/             a live monitor
    salvage/         a backup from data directories, without a quorum

Measurement and verification:

    bench            the front end of `raftkv/bench/`
    sim, check       the front ends of the simulator and the history checkers in `raftkv/sim/`

Help:

    manual/          shows and searches the pages of docs/
    completion       shell completion scripts, from the templates completion.bash, completion.zsh and completion.fish
    catalogue        all commands and options as data, for completion and scripts/commands_page.py
    server_packages  explains why a command can't run without rocksdict, xxhash and lupa
"""
