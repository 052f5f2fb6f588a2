#!/bin/sh
# Runs a command once a day on one of several machines. Put the same line in each machine's crontab:
#
#   0 3 * * *  nightly_job.sh report ./make-report --all
#
# One machine runs the command while the others wait. If it fails or dies, the next one takes over, so the command
# must be safe to repeat. The lock only prevents overlapping runs; the key done:NAME:DAY prevents a second run.
set -eu
[ $# -ge 2 ] || { echo "usage: $0 NAME COMMAND..." >&2; exit 2; }
name=$1
shift

exec raftkv-kv lock "lock:$name" -- sh -euc '
    marker=$1
    shift
    status=0
    raftkv-kv exists "$marker" > /dev/null || status=$?
    [ "$status" = 4 ] || exit "$status"  # 0: already done; 4: not yet; anything else is an error
    "$@"
    raftkv-kv put "$marker" "$RAFTKV_FENCE" --ttl 7d > /dev/null
' sh "done:$name:${DAY:-$(date -u +%F)}" "$@"
