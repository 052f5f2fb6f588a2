#!/bin/bash
# Run external test suites against RaftKV and a real Redis: run.sh SOURCE CHECKOUT OUTFILE
#
# SOURCE is the unpacked source of one of these:
#   Redis 7.0.15    `apt-get source redis` on Debian 12. This needs tclsh.
#   redis-py        `pip download --no-deps --no-binary redis redis`
#   django-redis    `pip download --no-deps --no-binary django-redis django-redis`
# For the last two, SUITE_PYTHON names the Python of an environment with these packages:
#   redis django-redis pytest pytest-asyncio pytest-mock pytest-timeout pytest-xdist packaging msgpack lz4 pyzstd
#
# OUTFILE gets one line per test, which report.py describes and summarises, and OUTFILE.log the failure details.
# Mode `redis` talks to a real redis-server, `leader` to the leader of a single group, and `forwarded` to a follower in
# a cluster of two groups. MODES, UNITS and PYTHON override the defaults. SKIP is a regular expression for Tcl tests
# to leave out.
set -euo pipefail
[ $# = 3 ] || { echo "usage: $0 SOURCE CHECKOUT OUTFILE" >&2; exit 2; }
here=$(dirname "$(realpath "$0")") source=$(realpath "$1") checkout=$(realpath "$2") out=$(realpath "$3")
python=${PYTHON:-$here/../../../.venv/bin/python}
modes=${MODES:-redis leader forwarded}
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

cp -r "$source/tests" "$work"
cd "$work"
if [ -f tests/test_helper.tcl ]; then
    units="type/string type/incr type/hash type/list type/list-2 type/list-3 type/set type/zset type/stream
           keyspace expire scan multi scripting pubsub pubsubshard"
    # Adapt the copy: no test server, no FUNCTION, and sharded Pub/Sub against an external server too.
    sed '/^# parse arguments/,$d' tests/test_helper.tcl > tests/helpers.tcl
    sed -i '/^    r function flush$/d' tests/support/server.tcl
    sed -i '1s/is_eval {0 1}/is_eval {1}/' tests/unit/scripting.tcl
    sed -i '1s/ external:skip//' tests/unit/pubsubshard.tcl
    run_unit() { timeout --foreground 1800 tclsh "$here/driver.tcl" "$port" "$unit" unit.txt; }
else
    run_pytest() {
        PYTHONPATH=$here:$work:$work/tests SUITE_PORT=$port SUITE_RESULTS=unit.txt \
            "${SUITE_PYTHON:?}" -m pytest -q -p recorder --timeout 60 --tb native "$@" || [ $? = 1 ]
    }
    if [ -d "$source/redis" ]; then
        units="commands pipeline scripting lock pubsub"
        run_unit() {
            run_pytest "tests/test_$unit.py" --redis-url "redis://127.0.0.1:$port/0" -m "not onlycluster and not redismod"
        }
    else
        units=$(cd tests; ls test_*.py | sed 's/^test_//; s/\.py$//')
        run_unit() {
            cp "$source"/tests/settings/*.py tests/settings
            sed -i "s/:6379/:$port/g" tests/settings/*.py
            DJANGO_SETTINGS_MODULE=settings.sqlite run_pytest "tests/test_$unit.py" -k "not sqlite_"
        }
    fi
fi

# Print the Redis port of the first replica of group 1 in state $1.
port_of() {
    cluster status -o json | "$python" -c '
import json, sys
found = [p for p in json.load(sys.stdin)["processes"] if (p["gid"], p["state"]) == (1, sys.argv[1])]
print(found[0]["redis"].rpartition(":")[2])' "$1"
}

: > "$out"
: > "$out.log"
for mode in $modes; do
    case $mode in
        leader) cluster up --redis --groups 1 --coordinators 1 >/dev/null 2>>"$out.log"; state=leader ;;
        forwarded) cluster up --redis --groups 2 --coordinators 1 >/dev/null 2>>"$out.log"; state=follower ;;
        redis)
            port=$("$python" -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
            redis-server --bind 127.0.0.1 --port "$port" --save '' --enable-debug-command yes >/dev/null & redis_pid=$!
            sleep 1 ;;
        *) echo "$0: unknown mode $mode" >&2; exit 2 ;;
    esac
    for unit in ${UNITS:-$units}; do
        [ "$mode" = redis ] || port=$(port_of $state)  # an election may have happened
        started=$SECONDS
        echo "==== $mode $unit" >> "$out.log"
        : > unit.txt
        run_unit >> "$out.log" 2>&1 || printf '(unit aborted)\texception\t\t\n' >> unit.txt
        sed "s|^|$mode\t${unit#type/}\t|" unit.txt >> "$out"
        echo "$mode $unit: $((SECONDS - started)) s" >&2
    done
    stop
done
"$python" "$here/report.py" "$out"
