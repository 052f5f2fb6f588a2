"""Benchmarks for developers. Each script starts its own cluster on loopback; docs/reference/performance.md has results.

They use the load generator and the histogram of `raftkv.bench`, through these modules:

    timeline   records every request of a load, in this process or a child process; computes latencies and gaps
    native     a low-overhead put and get load that speaks the native protocol directly to the leaders
    delay      gives loopback a round-trip time, in a network namespace
    common     options, temporary clusters, preloading, CPU and memory measurement, profiling
"""
