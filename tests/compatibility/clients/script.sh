#!/bin/bash
# A script that follows the baseline's manual, and runs in an empty folder. script.out is what it prints with the baseline.
#
# From outside: CERT, KEY and CA are TLS files, NOBODY is an address where nobody answers, SILENT one where somebody
# listens and says nothing; and the ports from 32400 are free.
set -uo pipefail

# Show a command, what it prints and its exit code; INPUT is its standard input.
run() {
    echo "\$ $*" | hide
    "$@" <"${INPUT:-/dev/null}" 2>>errors | hide
    code=${PIPESTATUS[0]}
    [ "$code" = 0 ] || echo "exit $code"
}

# The same without what it prints, which is for people or differs each time.
quiet() {
    echo "\$ $* >/dev/null" | hide
    "$@" <"${INPUT:-/dev/null}" >/dev/null 2>>errors
    code=$?
    [ "$code" = 0 ] || echo "exit $code"
}

# Run a program on these lines.
lines() {
    printf '%s\n' "${@:2}" >lines.txt
    sed 's/^/    /' lines.txt | hide
    INPUT=lines.txt run $1
}

# On a busy machine a daemon may answer too late, or no request succeed within a moment: try again.
patiently() {
    for _ in $(seq 20); do
        "$@" >patiently.txt && break
    done
    code=$?
    cat patiently.txt
    return $code
}

# Transactions' ids and what comes from outside differ each time.
hide() {
    sed -u -E "s/[0-9a-f]{32}/TXID/g; s/$NOBODY/NOBODY/g; s/$SILENT/SILENT/g; s|$CERT|CERT|g; s|$KEY|KEY|g; s|$CA|CA|g"
}

# JSON objects with the types of their values instead of the values; of a list the first.
members() {
    "$@" | python3 -c '
import json, sys
counted = ("operations", "per_second", "histogram", "notices", "warnings")  # different ones each time
def shape(found):
    if isinstance(found, dict) and " " in "".join(found): return "counts"
    if isinstance(found, dict): return {name: shape(found[name]) for name in found if name not in counted}
    if isinstance(found, list): return [shape(value) for value in found[:1]]
    return "number" if type(found) in (int, float) else type(found).__name__
for line in sys.stdin: print(json.dumps(shape(json.loads(line))))'
}

# The first columns of a table: a later release may add others.
columns() {
    "${@:2}" | awk -v n="$1" 'NF == 0 { exit } { for (i = 1; i <= n; i++) printf "%s%s", $i, i < n ? " " : "\n" }'
}

local_cluster() {
    raftkv local "$1" --data-dir "$PWD/cluster" "${@:2}"
}

# ---- a cluster on this machine

run local_cluster up --groups 2 --replicas 1 --coordinators 1 --shards 4 --base-port 32400 --timeout 120 --metrics \
    --redis
RAFTKV_GROUPS=2 RAFTKV_REPLICAS=1 RAFTKV_COORDINATORS=1 RAFTKV_SHARDS=4 RAFTKV_BASE_PORT=32400 RAFTKV_UP_TIMEOUT=120 \
    RAFTKV_METRICS=1 RAFTKV_REDIS=1 RAFTKV_DATA_DIR=$PWD/cluster run raftkv local up
run columns 4 local_cluster status --timeout 5 --output plain
run columns 4 local_cluster status -o table
run columns 4 local_cluster status -o plain
run members local_cluster status -o json
RAFTKV_DATA_DIR=$PWD/cluster RAFTKV_OUTPUT=json RAFTKV_TIMEOUT=5 run members raftkv local status
export RAFTKV_CONTROLLERS=127.0.0.1:32400,127.0.0.1:32401,127.0.0.1:32402

# ---- one command at a time

run raftkv-kv put greeting 'hello, world'
run raftkv-kv get greeting
run raftkv kv get greeting
run raftkv-kv GET greeting --output json
run raftkv-kv get nobody
run raftkv-kv get nobody -o json
run raftkv-kv append greeting '!'
run raftkv-kv cas greeting 'hello, world!' bye
run raftkv-kv cas greeting 'hello, world!' bye
run raftkv-kv put greeting x --if-version 0
run raftkv-kv put greeting x --if-version=3
run raftkv-kv put lock me --if-version 0
run raftkv-kv delete lock
run raftkv-kv delete lock
printf 'a\0b\xff\n' >bytes
INPUT=bytes run raftkv-kv put bytes -
run cmp bytes <(raftkv-kv get bytes | head -c -1)
lines raftkv-kv 'put bytes @bytes'
run raftkv-kv get bytes -o json
run raftkv-kv scan b
lines raftkv-kv 'put at @@home'
run raftkv-kv get at
run raftkv-kv put -- -dash -1
run raftkv-kv scan --limit 2
run raftkv-kv --controllers "$RAFTKV_CONTROLLERS" --timeout 30000ms scan -- -
run raftkv-kv --ctrl-peers "$RAFTKV_CONTROLLERS" -o json scan at
run raftkv-kv txn status 00000000000000000000000000000001
run raftkv-kv put no
run raftkv-kv put no --such-option
run raftkv-kv nonsense
run raftkv-kv get greeting --controllers "$NOBODY" --timeout 0.3
echo '$ raftkv-kv append told once >/dev/full'
raftkv-kv append told once >/dev/full 2>>errors </dev/null
echo "exit $?"
run raftkv-kv get told
run timeout --preserve-status -s INT 3 raftkv-kv --controllers "$SILENT" --timeout 60 get greeting

# ---- lines

lines raftkv-kv '# a comment' '' 'put "a key" "two\nlines\x21"' "get 'a key'" 'get nobody' 'get greeting'
lines 'raftkv-kv --keep-going' 'cas greeting no yes' 'get nobody' 'get greeting'
lines 'raftkv-kv --pipeline 8' 'put p 1' 'append p 2' 'get p' 'put q 3' 'get q'
RAFTKV_KEEP_GOING=1 RAFTKV_PIPELINE=4 RAFTKV_OUTPUT=json RAFTKV_TIMEOUT=20 lines raftkv-kv 'get nobody' 'get greeting'
lines raftkv-kv begin 'put never 1'
run raftkv-kv get never
printf 'i1\tone\ni2\ttwo\\n\n' >pairs.tsv
printf '{"key": "i3", "value": {"b64": "/w=="}}\n' >pairs.jsonl
for form in plain json table; do
    run raftkv-kv delete i1 i2
    lines raftkv-kv "put f:1 1 -o $form" "append f:1 2 -o $form" "cas f:1 12 3 -o $form" "get f:1 -o $form" \
        "scan f: -o $form" "import pairs.tsv --format tsv -o $form" "export i --format tsv -o $form" \
        "begin -o $form" "lock f:1 -o $form" "get f:1 --for-update -o $form" "put f:2 4 -o $form" "commit -o $form" "begin -o $form" "abort -o $form" \
        "txn status 00000000000000000000000000000001 -o $form" "txn resolve 00000000000000000000000000000001 -o $form" \
        "delete f:1 -o $form" "delete f:2 -o $form" "exit -o $form"
done
slowly='--timeout 20 --output json'
lines raftkv-kv "put f:1 1 $slowly" "append f:1 2 $slowly" "cas f:1 12 3 $slowly" "get f:1 $slowly" "scan f: $slowly" \
    "import pairs.jsonl $slowly" "export i --format jsonl $slowly" "begin $slowly" "lock f:1 $slowly" "commit $slowly" begin \
    "abort $slowly" "txn status 00000000000000000000000000000001 $slowly" "delete f:1 $slowly" "exit $slowly"
run raftkv-kv delete i2 i3
run raftkv-kv import pairs.jsonl --format jsonl
run raftkv-kv import pairs.tsv --format tsv --from-line 2
run raftkv-kv export --format tsv --after i1
run raftkv-kv export i --format jsonl

# A program may hold raftkv-kv open and talk with it. Here somebody else is faster with a key that it has read.
coproc KV { raftkv-kv 2>>errors; }
for line in begin 'get greeting' 'put greeting mine'; do
    echo "$line" >&"${KV[1]}"
    read -r answer <&"${KV[0]}"
    echo "$line: $answer" | hide
done
run raftkv-kv put greeting theirs
pid=$KV_PID
echo commit >&"${KV[1]}"
wait "$pid"
echo "commit: exit $?"

# ---- the map

run raftkv-ctl query
run raftkv ctl query 0
run raftkv-ctl query -o json
run raftkv-ctl query 999
quiet patiently raftkv-ctl status --timeout 30 --output json
for form in plain table; do
    run patiently columns 3 raftkv-ctl status -o $form
    run patiently raftkv-ctl txns -o $form
done
run patiently members raftkv-ctl status -o json --timeout 20
run patiently members raftkv-ctl txns -o json --timeout 20
run patiently members raftkv-ctl txns --output json
for form in plain json table; do
    lines raftkv-ctl "plan leave 2 -o $form" "plan join 3:$NOBODY -o $form" "leave 2 -o $form" \
        "join 2:127.0.0.1:32421 -o $form" "move 0 1 -o $form" "wait -o $form" "query -o $form" "exit -o $form"
done
slowly='--timeout 30 --output json'
lines 'raftkv-ctl --keep-going --pipeline 2' "leave 2 --no-wait $slowly" "wait $slowly" \
    "join 2:127.0.0.1:32421 --no-wait $slowly" wait "move 0 1 --no-wait $slowly" 'leave 7' wait "plan leave 2 $slowly" \
    "query $slowly" "exit $slowly"
run raftkv-ctl --controllers "$RAFTKV_CONTROLLERS" -o json move 0 2
run raftkv-ctl --ctrl-peers "$RAFTKV_CONTROLLERS" wait
RAFTKV_KEEP_GOING=1 RAFTKV_PIPELINE=4 RAFTKV_OUTPUT=json RAFTKV_TIMEOUT=20 lines raftkv-ctl 'leave 7' 'query 0'

# ---- help and versions

for program in raftkv raftkv-kv raftkv-ctl; do
    quiet $program --version
done
printf 'help -o %s\n' plain json table >help.txt
echo 'help exit --timeout 5 --output plain' >>help.txt
for program in raftkv-kv raftkv-ctl; do
    INPUT=help.txt quiet $program
    quiet $program --help
    quiet $program help -h
done
for command in '' ' controller' ' shardkv' ' coordinator' ' health' ' local' ' local up' ' local status' ' local down' \
    ' bench' ' top' ' completion' ' sim' ' check'; do
    quiet raftkv$command --help -h
done
for shell in bash zsh fish; do
    quiet raftkv completion $shell
done

# ---- load, and a look at it

short="--clients 1 --processes 1 --keys 80 --duration 0.1 --warmup 0"
for scenario in get get-lock put append mixed txn batch batch-single batch-cross fanout ycsb-a ycsb-b ycsb-c ycsb-d \
    ycsb-e ycsb-f; do
    quiet patiently raftkv bench --scenario $scenario $short
done
quiet patiently raftkv bench $short --scenario get-hot --conflict 50
run patiently members raftkv bench $short --scenario batch --batch 4 --groups 2 --value-size 10 --rate 50 --seed 2 \
    --timeout 5 --controllers "$RAFTKV_CONTROLLERS" --output json
quiet patiently raftkv bench $short --ctrl-peers "$RAFTKV_CONTROLLERS" --chart chart.png -o table
run test -s chart.png
RAFTKV_BENCH_SCENARIO=txn RAFTKV_BENCH_CLIENTS=1 RAFTKV_BENCH_PROCESSES=1 RAFTKV_BENCH_KEYS=80 \
    RAFTKV_BENCH_DURATION=0.1 RAFTKV_BENCH_WARMUP=0 RAFTKV_BENCH_VALUE_SIZE=10 RAFTKV_BENCH_CONFLICT=0 RAFTKV_BENCH_GROUPS=2 RAFTKV_BENCH_BATCH=4 \
    RAFTKV_BENCH_RATE=50 RAFTKV_BENCH_SEED=2 RAFTKV_TIMEOUT=5 RAFTKV_OUTPUT=json quiet patiently raftkv bench --cleanup
quiet patiently raftkv bench $short -o plain --cleanup
quiet patiently raftkv bench $short -o json --cleanup
run raftkv-kv scan bench:
for column in group state lag rate ms; do
    quiet patiently raftkv top --sort $column --interval 1 --timeout 30 --controllers "$RAFTKV_CONTROLLERS"
done
RAFTKV_SORT=lag RAFTKV_INTERVAL=2 RAFTKV_TIMEOUT=5 quiet patiently raftkv top
quiet patiently raftkv top --ctrl-peers "$RAFTKV_CONTROLLERS"

# ---- histories

run members raftkv sim --seed 1 --scenario calm --virtual-seconds 1 --history history.jsonl -o json
quiet raftkv sim --seeds 1..2 --jobs 2 --scenario calm --virtual-seconds 1 --output text --log
quiet raftkv sim --seed 1 --scenario calm --virtual-seconds 1 -o text
quiet raftkv check --deadline 30 history.jsonl

# ---- what is lost

run raftkv-ctl leave 2
kill -9 "$(raftkv local status --data-dir "$PWD/cluster" -o json </dev/null |
    python3 -c 'import json, sys; print(next(p["pid"] for p in json.load(sys.stdin)["processes"] if p["gid"] == 1))')"
quiet raftkv-ctl status
run raftkv-ctl leave 1 --force
run raftkv-ctl leave 1 --force --yes
run raftkv-ctl query
run local_cluster down --timeout 30
RAFTKV_DATA_DIR=$PWD/cluster RAFTKV_DOWN_TIMEOUT=30 run raftkv local down --wipe

# ---- one daemon after the other, with TLS: by options, by variables, by a configuration file

tls="--tls-cert $CERT --tls-key $KEY --tls-ca $CA"
at=127.0.0.1
unset RAFTKV_CONTROLLERS

# start NAME WORD …: until it says that it is ready.
start() {
    raftkv "${@:2}" >"$1.log" 2>>errors </dev/null &
    pids+=($!)
    for _ in $(seq 300); do
        ! grep -q 'is ready on' "$1.log" || return 0
        sleep 0.1
    done
    echo "$1 does not start"
}

stop() {
    for pid in "${pids[@]}"; do
        kill "$pid"
        wait "$pid" || echo "exit $?"
    done
    pids=()
}

pids=()
for form in 'readindex --log-level debug --log-format text' 'lease --log-level info --log-format json'; do
    common="--snapshot-entries 1000 --snapshot-bytes 1000000 --cache-bytes 10000000 --reads $form $tls"
    mode=$([ "${form%% *}" = lease ] && echo cluster || echo plain)
    start c controller --id 0 --listen $at:32400 --peers 0=$at:32400 --data-dir c --advertise $at:32400 \
        --metrics-listen $at:32410 --shards 2 $common
    start g shardkv --gid 1 --id 0 --listen $at:32401 --peers 0=$at:32401 --data-dir g --advertise $at:32401 \
        --metrics-listen $at:32411 --controllers $at:32400 --move-bytes-per-s 1000000 --redis-listen $at:32421 \
        --redis-mode "$mode" $common
    start t coordinator --gid 1 --id 0 --listen $at:32402 --peers 0=$at:32402 --data-dir t --advertise $at:32402 \
        --metrics-listen $at:32412 --controllers $at:32400 $common
    case $mode in
    plain)
        run raftkv-ctl join 1:$at:32401 --controllers $at:32400 $tls
        run raftkv-kv put secret 1 --controllers $at:32400 $tls
        quiet patiently raftkv bench $short --controllers $at:32400 $tls
        quiet patiently raftkv top --controllers $at:32400 $tls
        ;;
    cluster)
        run raftkv-kv get secret --controllers $at:32400 $tls
        quiet patiently raftkv health --listen $at:32401 --timeout 5 $tls
        quiet raftkv health --listen "$NOBODY" --timeout 1
        ;;
    esac
    stop
done

export RAFTKV_TLS_CERT=$CERT RAFTKV_TLS_KEY=$KEY RAFTKV_TLS_CA=$CA RAFTKV_ID=0 RAFTKV_SNAPSHOT_ENTRIES=1000 \
    RAFTKV_SNAPSHOT_BYTES=1000000 RAFTKV_CACHE_BYTES=10000000 RAFTKV_READS=readindex RAFTKV_LOG_LEVEL=warning \
    RAFTKV_LOG_FORMAT=text RAFTKV_CONTROLLERS=$at:32400
# by_variables NAME PORT COMMAND
by_variables() {
    export RAFTKV_LISTEN=$at:$2 RAFTKV_PEERS=0=$at:$2 RAFTKV_DATA_DIR=$1 RAFTKV_ADVERTISE=$at:$2 \
        RAFTKV_METRICS_LISTEN=$at:$(($2 + 10))
    start "$1" "$3"
}
RAFTKV_SHARDS=2 by_variables c 32400 controller
RAFTKV_GID=1 RAFTKV_MOVE_BYTES_PER_S=1000000 RAFTKV_REDIS_LISTEN=$at:32421 RAFTKV_REDIS_MODE=plain \
    by_variables g 32401 shardkv
RAFTKV_GID=1 by_variables t 32402 coordinator
run raftkv-kv get secret
run raftkv-ctl query
RAFTKV_TIMEOUT=5 quiet patiently raftkv health
quiet patiently raftkv bench $short
quiet patiently raftkv top
stop
for name in $(compgen -e RAFTKV_); do
    unset "$name"
done

cat >config.toml <<END
controllers = ["$at:32400"]
timeout = 5
output = "json"
tls_cert = "$CERT"
tls_key = "$KEY"
tls_ca = "$CA"

[daemon]
controllers = ["$at:32400"]
snapshot_entries = 1000
snapshot_bytes = 1000000
cache_bytes = 10000000
move_bytes_per_s = 1000000
reads = "readindex"
log_level = "info"
log_format = "json"
tls_cert = "$CERT"
tls_key = "$KEY"
tls_ca = "$CA"
END
export RAFTKV_CONFIG=$PWD/config.toml
for level in warning error; do
    start c controller --id 0 --listen $at:32400 --peers 0=$at:32400 --data-dir c --log-level $level
    start g shardkv --gid 1 --id 0 --listen $at:32401 --peers 0=$at:32401 --data-dir g --log-level $level
    start t coordinator --id 0 --listen $at:32402 --peers 0=$at:32402 --data-dir t --log-level $level
    run raftkv-kv get secret
    stop
done
