"""Fuzz targets for RaftKV's own parsers. Run one with `python -m tests.fuzz TARGET --minutes N`.

Each target is a module with:

    run(data)       parses one input; any exception that escapes is a finding
    seeds()         yields valid inputs, for each of which `run` returns something true
    INSTRUMENTED    the prefixes of the modules, below `raftkv`, whose coverage guides the fuzzer
    CODEC           optional: how to decode and encode an input, so that `mutations` can change its structure

Only `__main__` needs atheris, a coverage-guided fuzzer:

    pip install -e '.[fuzz]'
    python -m tests.fuzz resp --minutes 10     # CPU time; the corpus and findings stay in build/fuzz/resp
    python -m tests.fuzz resp --replay FILE    # reproduce a finding

Each input, of up to 4 KiB, must end in a result or the parser's documented error, within 512 MB and 30 s. `make test`
runs only the seed inputs. The targets also check these properties:

    frames      without credentials, only HEALTH reaches a handler; chunking has no effect
    resp        the fast and the strict path agree; chunking has no effect; round trip
    tokens      round trip
    imports     compression and chunking have no effect
    manifests   paths are safe; each shard's group exists; round trip
"""

TARGETS = ("frames", "resp", "tokens", "imports", "manifests")
