#!/bin/sh
# The space and the mount memory that files use. Creates FILES (default: 100000) empty files and as
# many of 4 KiB, a thousand per directory, and prints the space per file and the mount's memory. To
# run it on a cluster:
#
#     cargo xtask hosted --release --run 'sh tests/scripts/sizing.sh'
set -eu

files=${FILES:-100000}
pid=${PID:-$(pgrep --full --oldest "outrider mount .* $MNT\$")}

# Waits until compaction and the return of loans have ended; prints the free bytes.
free() {
    before=
    while now=$("$OUTRIDER" df --json "$MNT" | sed -n 's/.*"bytes_free": *\([0-9]*\).*/\1/p') &&
        [ "$now" != "$before" ]; do
        before=$now
        sleep 5
    done
    echo "$now"
}

memory() {
    awk '/^VmRSS/ { printf "%.0f", $2 / 1024 }' "/proc/$pid/status"
}

# make KIND SIZE
make() {
    python3 - "$MNT/$1" "$files" "$2" <<'END'
import os, sys
top, files, size = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
for number in range(files):
    place = f"{top}/{number // 1000}"
    if number % 1000 == 0:
        os.makedirs(place)
    with open(f"{place}/{number}", "wb") as file:
        file.write(b"x" * size)
END
    sync "$MNT"
}

echo "a new mount: $(memory) MiB of memory"
was=$(free)
for size in 0 4096; do
    make "size$size" "$size"
    now=$(free)
    echo "$files files of $size bytes: $(((was - now) / files)) bytes of the volume for each," \
        "$(memory) MiB of memory"
    was=$now
done
