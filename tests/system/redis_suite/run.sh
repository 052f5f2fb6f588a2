#!/bin/bash
# Run Redis' own Tcl suite against RaftKV: run.sh REDIS_SOURCE CHECKOUT OUTFILE
#
# REDIS_SOURCE is the unpacked source of Redis 7.0.15 (`apt-get source redis` on Debian 12). This needs tclsh.
#
# OUTFILE gets one sorted line per test, `mode unit name: ok|err|skip|exception`, and OUTFILE.log the failure details.
# Mode `leader` talks to the leader of a single group, `forwarded` to a follower in a cluster of two groups, and `redis`
# (not a default) to a real redis-server, which checks the harness. MODES, UNITS and PYTHON override the defaults.
set -euo pipefail
[ $# = 3 ] || { echo "usage: $0 REDIS_SOURCE CHECKOUT OUTFILE" >&2; exit 2; }
here=$(dirname "$(realpath "$0")") source=$(realpath "$1") checkout=$(realpath "$2") out=$(realpath "$3")
python=${PYTHON:-$here/../../../.venv/bin/python}
modes=${MODES:-leader forwarded}
units=${UNITS:-type/string type/incr keyspace expire scan multi scripting pubsub pubsubshard}
export PYTHONPATH=$checkout
unset PYTHONDONTWRITEBYTECODE

work=$(mktemp -d)
cluster() { "$python" -P -m raftkv local "$@" --data-dir "$work/cluster"; }
stop() {
    if [ -d "$work/cluster" ]; then cluster down >/dev/null 2>&1; rm -rf "$work/cluster"; fi
    if [ -n "${redis_pid:-}" ]; then kill "$redis_pid"; redis_pid=; fi
}
trap 'stop; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

imported=$("$python" -P -c 'import raftkv; print(raftkv.__path__[0])')
[ "$imported" = "$checkout/raftkv" ] || { echo "$0: Python imports $imported, not $checkout/raftkv" >&2; exit 1; }

# Adapt a copy of the suite: no test server, no FUNCTION, and sharded Pub/Sub against an external server too.
cp -r "$source/tests" "$work"
cd "$work"
sed '/^# parse arguments/,$d' tests/test_helper.tcl > tests/helpers.tcl
sed -i '/^    r function flush$/d' tests/support/server.tcl
sed -i '1s/is_eval {0 1}/is_eval {1}/' tests/unit/scripting.tcl
sed -i '1s/ external:skip//' tests/unit/pubsubshard.tcl

# Print the Redis port of the first replica of group 1 in state $1.
port_of() {
    cluster status -o json | "$python" -c '
import json, sys
found = [p for p in json.load(sys.stdin)["processes"] if (p["gid"], p["state"]) == (1, sys.argv[1])]
print(found[0]["redis"].rpartition(":")[2])' "$1"
}

: > "$out.log"
for mode in $modes; do
    case $mode in
        leader) cluster up --redis --groups 1 --coordinators 1 >/dev/null 2>>"$out.log"; state=leader ;;
        forwarded) cluster up --redis --groups 2 --coordinators 1 >/dev/null 2>>"$out.log"; state=follower ;;
        redis)
            port=$("$python" -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
            redis-server --bind 127.0.0.1 --port "$port" --save '' >/dev/null & redis_pid=$!
            sleep 1 ;;
        *) echo "$0: unknown mode $mode" >&2; exit 2 ;;
    esac
    for unit in $units; do
        [ "$mode" = redis ] || port=$(port_of $state)  # an election may have happened
        started=$SECONDS
        echo "==== $mode $unit" >> "$out.log"
        : > unit.txt
        timeout --foreground 400 tclsh "$here/driver.tcl" "$port" "$unit" unit.txt >> "$out.log" 2>&1 ||
            echo "(unit aborted): exception" >> unit.txt
        sed "s|^|$mode ${unit#type/} |" unit.txt >> all.txt
        echo "$mode $unit: $((SECONDS - started)) s" >&2
    done
    stop
done
LC_ALL=C sort all.txt > "$out"
awk '{n[$1 " " $NF]++} END {for (k in n) print k, n[k]}' "$out" | sort
