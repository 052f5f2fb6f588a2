"""The interactive shell (REPL) of `raftkv-kv` and `raftkv-ctl`.

    repl          reads lines and runs them
    state         the settings and the running call, shared by repl and backslash
    prompt        builds the prompt; watcher monitors the cluster for it
    typed_line    parses incomplete input
    highlighting  syntax highlighting
    hints         inline argument hints and history suggestions
    completion    Tab completion; known caches keys and the shard map for it, and tab lists keys from the servers
    history       persistent command history
    backslash     backslash commands, clear and history
    output        sends results to the screen, a pager, a file or another program

One-shot commands and scripts don't import this package, because they must start fast.
"""
