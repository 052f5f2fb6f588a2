"""The Lua 5.1 interpreter for EVAL, compatible with that of Redis 7.0.

    interpreter       compiles and runs scripts; the only module that other packages import
    shebang           reads the flags from a script's first line
    bytecode          preserves the line number of `return redis.call(...)` for error messages
    services          Python helper functions for the Lua modules

    main.lua          the interpreter's entry points: compile a script, run it
    run.lua           the state of one run, calls into Python, and aborting (voiding) a run
    checks.lua        checks arguments, and raises errors with the script's line number
    sandbox.lua       the globals that a script sees
    readonly.lua      read-only tables
    catching.lua      pcall and the other functions that catch errors
    from_resp.lua     converts a command's reply into a Lua value
    to_resp.lua       converts a script's result into a reply
    redis.lua         the `redis` library
    random.lua        math.random and math.randomseed
    cjson.lua         the `cjson` library and its settings
    json_encode.lua   encodes JSON
    json_decode.lua   decodes JSON
    cmsgpack.lua      the `cmsgpack` library
    struct.lua        the `struct` library
    binary.lua        binary encoding of numbers, for cmsgpack and struct
    bit.lua           the `bit` library

Each Lua module receives the `import` function as its argument. The modules see Lua's real globals; scripts never do.
The libraries are written in Lua because Python's differ from Redis' in number formats, accepted input and error texts,
and because their memory then counts against the script's limit.
"""
