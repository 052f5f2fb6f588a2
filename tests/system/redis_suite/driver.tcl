# Run one unit of Redis' test suite against an external server: tclsh driver.tcl PORT UNIT RESULTS
# The working directory is the copy of the suite that run.sh has prepared. Failure details go to standard output.
source tests/helpers.tcl
lassign $argv ::port ::unit results_path
set ::external 1
set ::durable 1
set ::ignoreencoding 1
set ::denytags {needs:debug needs:repl}
set ::test_server_fd {}
set ::results [open $results_path a]
set ::in_test 0
set ::reply_timeout_ms 15000
expr {srand(1)}

proc record {name outcome} {
    set name [string map {"\n" " " "\r" " "} $name]
    if {[incr ::seen($name)] > 1} {append name " #$::seen($name)"}
    puts $::results "$name: $outcome"
    flush $::results
}

# Replaces the channel to the suite's test server. A failed assertion is `err`; any other Tcl error is `exception`.
proc send_data_packet {fd status data {elapsed 0}} {
    if {$status in {ok err}} {puts "\[$status\] [string range $data 0 600] ($elapsed ms)"}
    if {$status eq "err"} {
        set status [expr {[llength [lindex $::tests_failed end]] > 2 ? "exception" : "err"}]
        if {!$::in_test} {record "(outside a test)" $status}
    }
    if {$status in {ok err exception}} {set ::outcome $status}
}

# After a failure, the next test gets a new connection, and the failed test's other connections and scripts end.
rename test suite_test
proc test {name args} {
    set last_id $::redis::id
    set ::outcome skip
    incr ::in_test
    uplevel 1 [list suite_test $name {*}$args]
    record $name $::outcome
    if {$::outcome in {err exception}} {
        foreach id [array names ::redis::fd] {
            if {$id > $last_id && "::redis::redisHandle$id" ne [srv client]} {catch {::redis::redisHandle$id close}}
        }
        catch {[srv client] close}
        lset ::servers end [dict remove [lindex $::servers end] client]
        reconnect
        catch {r script kill}
    }
    incr ::in_test -1
}

# An unsupported set-up command between two tests must not end the unit.
rename r suite_r
proc r {args} {
    if {$::in_test} {return [suite_r {*}$args]}
    if {[catch {suite_r {*}$args} reply]} {puts "\[set-up\] $args: $reply"}
    return $reply
}

# A reply that never comes fails its test, and not the unit.
proc ::redis::redis_safe_gets {fd} {
    fconfigure $fd -blocking 0
    while {[gets $fd line] < 0 && [fblocked $fd]} {
        set timer [after $::reply_timeout_ms {set ::woken timeout}]
        fileevent $fd readable {set ::woken readable}
        vwait ::woken
        after cancel $timer
        fileevent $fd readable {}
        if {$::woken eq "timeout"} {
            fconfigure $fd -blocking 1
            error "assertion:no reply within $::reply_timeout_ms ms"
        }
    }
    fconfigure $fd -blocking 1
    return $line
}

execute_test_file unit/$::unit
