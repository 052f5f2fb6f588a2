"""The implementation of `raftkv bench`, which generates load on a running cluster and reports throughput and latency.

    plan           the benchmark's parameters, and the counts of request outcomes
    scenarios      the workloads; zipf generates their Zipfian keys
    generator      request scheduling: closed loop and open loop
    load           one load generator process
    processes      starts the load generator processes and merges their results
    histogram      records latencies and computes percentiles
    report, chart  format the results

This package prints nothing, and accesses the cluster only as the SDK does. The scripts in the top-level `bench/`
directory are for developers. They start their own clusters, and use the same generator and histogram.
"""
