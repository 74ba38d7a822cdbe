#!/bin/sh
# Creates 4 KiB files in one directory of a mount, and prints the cost.
#
#   cargo xtask bench create
#
# FILES  the number of files (default: 10000)
#
# Fails at 0.05 or more server requests per file: creates are applied in the client's memory and
# committed in batches.

set -eu

FILES=${FILES:-10000}

beside=$(mktemp -d -p "$([ -d /dev/shm ] && echo /dev/shm || echo /tmp)")
trap 'rm -rf "$beside"' EXIT

sent() {
    counters=$(getfattr --absolute-names -n outrider.counters --only-values "$MNT") || exit
    echo "$counters" | awk '/^sent[.]/ { sum += $2 } END { print sum }'
}

# Uses only shell builtins. Times are in nanoseconds.
make() {
    begun=$(date +%s%N)
    number=0
    while [ "$number" -lt "$FILES" ]; do
        printf %4096s >"$1/$number"
        number=$((number + 1))
    done
    ended=$(date +%s%N)
    echo $((ended - begun))
}

mkdir "$MNT/create"
before=$(sent)
ours=$(make "$MNT/create")
sync -f "$MNT/create"
after=$(sent)
theirs=$(make "$beside")
awk -v files="$FILES" -v sent=$((after - before)) -v ours="$ours" -v theirs="$theirs" 'BEGIN {
    printf "create  %.4f requests per file, %.0f files/s; %.0f files/s beside it, %.1f times\n",
        sent / files, files / ours * 1e9, files / theirs * 1e9, ours / theirs
    exit !(sent / files < 0.05)
}'
