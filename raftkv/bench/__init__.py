"""The parts of `raftkv bench`, which puts load on a running cluster and reports what it has measured.

    plan           what is to be measured, and the counts of what came of it
    scenarios      what the requests do; zipf draws their keys
    generator      when requests start: the closed and the open loop
    load           one loading process
    processes      starts the loading processes, and puts together what they report
    histogram      counts latencies, and computes their percentiles
    report, chart  show the result

It prints nothing, and knows no more of a cluster than the SDK does. The scripts in the folder `bench/` beside `raftkv/`
are for developers. They start clusters of their own, and use the same generator and histogram.
"""
