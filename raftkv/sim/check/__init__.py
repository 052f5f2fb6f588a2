"""History checkers: could a correct store have returned the responses that the clients received?

    file             the `raftkv check` command: runs the checks that apply to a file
    history          operations, and the file format (docs/internals/histories.md)
    verdict, report  a checker's result, and the explanation of a violation
    linearizability  checks a key-value history, one key at a time:
                     one_key checks a single key, using the modules below;
                     screen is a fast pre-check that finds and names simple anomalies;
                     search looks for a linearization, and guide prunes that search;
                     model is the sequential specification; tokens traces a value to its writes
    appends          unique appends: each is applied exactly once
    transactions     strict serializability, by finding cycles in a dependency graph
    calls            the concurrent calls within one transaction are atomic

This package never contacts a store, and reads the clock only to enforce the deadline.
"""
