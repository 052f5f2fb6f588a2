# Run one unit of Redis' test suite against an external server: tclsh driver.tcl PORT UNIT RESULTS
# The working directory is the copy of the suite that run.sh has prepared. Failure details go to standard output.
source tests/helpers.tcl
lassign $argv ::port ::unit results_path
set ::external 1
set ::durable 1
set ::ignoreencoding 1
set ::denytags {needs:repl}
# These need the server's process or its replication stream, but have no tag that says so.
set ::skiptests {{/dict containing long chain} {/blocked client.* key already expired}}
if {[info exists ::env(SKIP)]} {lappend ::skiptests "/$::env(SKIP)"}
set ::test_server_fd {}
set ::results [open $results_path a]
set ::in_test 0
set ::reply_timeout_ms 15000
expr {srand(1)}

proc record {name outcome {commands {}}} {
    set one_line {"\n" " " "\r" " " "\t" " "}
    set name [string map $one_line $name]
    if {[incr ::seen($name)] > 1} {append name " #$::seen($name)"}
    set message [expr {$outcome in {err exception} ? [string map $one_line [string range $::message 0 300]] : ""}]
    puts $::results [join [list $name $outcome [join $commands] $message] "\t"]
    flush $::results
}

proc ask {args} {
    set client [redis $::host $::port]
    catch {$client {*}$args} reply
    $client close
    return $reply
}

# The lines of Redis' command statistics. Those that change during a test show which commands it uses.
proc statistics {} {regexp -all -inline {cmdstat_\S+} [ask info commandstats]}

# Tuning Redis' encodings and reloading its data must not change any reply. So a server may refuse such a setting, and
# these forms of DEBUG are not sent.
rename ::redis::__dispatch__raw__ ::redis::suite_dispatch
proc ::redis::__dispatch__raw__ {id method argv} {
    set line [string tolower "$method [lrange $argv 0 1]"]
    if {[regexp {^debug (log|reload|loadaof|quicklist-packed-threshold)\M} $line]} {return OK}
    if {[regexp {^config set \S*(ziplist|listpack|intset|compress-depth|stream-node|aof-use-rdb)} $line]} {
        catch {::redis::suite_dispatch $id $method $argv}
        return OK
    }
    # Fail now, not after waiting in vain for the client to block.
    if {$::redis::deferred($id) && [regexp {^(b[lz]mpop|xreadgroup) } $line] && [ask command info $method] eq "{}"} {
        error "ERR unknown command '$method'"
    }
    uplevel 1 [list ::redis::suite_dispatch $id $method $argv]
}

# Replaces DEBUG DIGEST-VALUE.
proc debug_digest_value {key} {
    switch [r type $key] {
        string {r get $key}
        hash {lsort -stride 2 [r hgetall $key]}
        list {r lrange $key 0 -1}
        set {lsort [r smembers $key]}
        zset {r zrange $key 0 -1 withscores}
        stream {r xrange $key - +}
    }
}

# Replaces the channel to the suite's test server. A failed assertion is `err`; any other Tcl error is `exception`.
proc send_data_packet {fd status data {elapsed 0}} {
    if {$status in {ok err}} {puts "\[$status\] [string range $data 0 600] ($elapsed ms)"}
    if {$status eq "err"} {
        set ::message [expr {[llength [lindex $::tests_failed end]] > 2 ? [lindex $::tests_failed end end] : $data}]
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
    set before [statistics]
    uplevel 1 [list suite_test $name {*}$args]
    set commands [lmap line [statistics] {
        if {$line in $before} continue
        lindex [split [string range $line 8 end] :] 0
    }]
    record $name $::outcome $commands
    if {$::outcome in {err exception}} {
        foreach id [array names ::redis::fd] {
            if {$id > $last_id && "::redis::redisHandle$id" ne [srv client]} {catch {::redis::redisHandle$id close}}
        }
        catch {[srv client] close}
        lset ::servers end [dict remove [lindex $::servers end] client]
        reconnect
        catch {r debug set-active-expire 1}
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
