"""Fuzz targets for RaftKV's own parsers. Run one with `python -m tests.fuzz TARGET --minutes N`.

Each target is a module with:

    run(data)       parses one input; any exception that escapes is a finding
    seeds()         yields valid inputs, for each of which `run` returns something true
    INSTRUMENTED    the prefixes of the modules, below `raftkv`, whose coverage guides the fuzzer
    CODEC           optional: how to decode and encode an input, so that `mutations` can change its structure

Only `__main__` needs atheris.
"""

TARGETS = ("frames", "resp", "tokens", "imports", "manifests")
