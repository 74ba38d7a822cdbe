#!/bin/sh
# Copies a tree of files into one mount of a cluster, and verifies it through another.
#
#   cargo xtask hosted --mounts 2 --volume FILE --run 'sh tests/scripts/tree.sh'
#   cargo xtask qemu   --mounts 2 --volume FILE --run 'sh tests/scripts/tree.sh'
#
# A second run on the same volume verifies what the first run left, across a restart of servers and
# mounts, then removes it and starts again.
#
# SRC    the source tree (default: ~/.cargo/registry/src)
# FILES  copy only this many files, in sorted order (default: all)
# KILL   a process id: killed with signal 9 when a third of the files are copied
#
# Exits with 0 on success. Otherwise it prints the failure first.

set -eu

SRC=${SRC:-$HOME/.cargo/registry/src}
FILES=${FILES:-}
KILL=${KILL:-}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' HUP INT TERM

fail() {
    echo "tree: $*" >&2
    exit 1
}

# Prints the name and the duration of the last step.
mark=$(date +%s%N)
step() {
    now=$(date +%s%N)
    echo "tree: $((($now - $mark) / 1000000)) ms: $*"
    mark=$now
}

# The expected tree: the source itself, or links to the selected files.
if [ -n "$FILES" ]; then
    (cd "$SRC" && find . -type f | LC_ALL=C sort | head -n "$FILES") >"$work/list"
    mkdir "$work/source"
    (cd "$SRC" && tar cf - -T "$work/list") | (cd "$work/source" && tar xf -)
    source=$work/source
else
    source=$SRC
fi
count=$(find "$source" -type f | wc -l)
[ "$count" -ge 9 ] || fail "$SRC has too few files"
size=$(du -sm --apparent-size "$source" | cut -f1)
step "$count files of $size MiB chosen"

same() {
    diff -r --no-dereference "$source" "$1" >"$work/diff" 2>&1 || {
        head -n 5 "$work/diff"
        fail "$1 is not as it was written"
    }
    found=$(find "$1" -type f | wc -l)
    [ "$found" -eq "$count" ] || fail "$1 has $found files instead of $count"
}

# The result of a previous run: a complete copy, and a modified one.
if [ -d "$MNT1/tree/whole" ]; then
    same "$MNT1/tree/whole"
    [ ! -e "$MNT1/tree/part/copied" ] || fail "what was renamed is back"
    [ -d "$MNT0/tree/part/renamed" ] || fail "what was renamed is gone"
    step "found and compared what was there before"
    rm -r "$MNT0/tree"
    [ ! -e "$MNT1/tree" ] || fail "what one mount has removed is there on the other"
    step "removed it"
fi

mkdir "$MNT0/tree" "$MNT0/tree/part"
if [ -n "$KILL" ]; then
    (
        while [ "$(find "$MNT0/tree/whole" -type f 2>&1 | wc -l)" -lt $((count / 3)) ]; do
            sleep 0.1
        done
        kill -9 "$KILL" && echo "tree: killed $KILL"
    ) &
fi
cp -r "$source" "$MNT0/tree/whole"
wait
step "copied"
same "$MNT1/tree/whole"
step "compared on the other mount"

# The first directory with several files, twice: changes are made to one of them.
part=$(cd "$source" && find . -type f | LC_ALL=C sort | sed -n 's|/[^/]*$||p' | uniq -c |
    awk '$1 >= 3 { print $2; exit }')
[ -n "$part" ] || fail "$SRC has no directory of three files"
cp -r "$MNT1/tree/whole/$part" "$MNT1/tree/part/copied"
mv "$MNT1/tree/part/copied" "$MNT1/tree/part/renamed"
[ ! -e "$MNT0/tree/part/copied" ] || fail "a directory renamed on one mount stays on the other"
diff -r --no-dereference "$source/$part" "$MNT0/tree/part/renamed" ||
    fail "a directory renamed on one mount is not there on the other"
(cd "$source/$part" && find . -maxdepth 1 -type f) | LC_ALL=C sort >"$work/names"
removed=0 kept=0
while read -r name; do
    if [ $((removed + kept & 1)) -eq 0 ]; then
        rm "$MNT1/tree/part/renamed/$name"
        [ ! -e "$MNT0/tree/part/renamed/$name" ] || fail "$name was removed and is there"
        removed=$((removed + 1))
    else
        mv "$MNT1/tree/part/renamed/$name" "$MNT1/tree/part/renamed/$name.moved"
        cmp "$source/$part/$name" "$MNT0/tree/part/renamed/$name.moved" || fail "$name has changed"
        kept=$((kept + 1))
    fi
done <"$work/names"
step "renamed $kept and removed $removed files on one mount, seen on the other"
