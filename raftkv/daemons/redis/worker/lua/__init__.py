"""The Lua 5.1 interpreter for EVAL, which behaves as that of Redis 7.0.

    interpreter       compiles and runs scripts; the only module that others import
    shebang           reads the flags from a script's first line
    bytecode          keeps the line of `return redis.call(...)` known for error messages
    services          the small functions that the Lua modules leave to Python

    main.lua          what the interpreter calls: compile a script, run it
    run.lua           the state of one run, the way to Python, and how a run becomes void
    checks.lua        checks arguments, and raises errors that name the script's line
    sandbox.lua       the globals that a script sees
    readonly.lua      tables that a script can't change
    catching.lua      pcall and the other functions that catch errors
    from_resp.lua     converts a command's reply into a Lua value
    to_resp.lua       converts a script's result into a reply
    redis.lua         the library `redis`
    random.lua        math.random and math.randomseed
    cjson.lua         the library `cjson` and its settings
    json_encode.lua   writes JSON
    json_decode.lua   reads JSON
    cmsgpack.lua      the library `cmsgpack`
    struct.lua        the library `struct`
    binary.lua        numbers as bytes, for those two
    bit.lua           the library `bit`

Each Lua module gets the function `import` as its argument. The modules see Lua's real globals, which scripts never do.
The libraries are written in Lua because Python's differ from Redis' in number formats, accepted input and error texts,
and because their memory then counts against the script's limit.
"""
