#!/bin/sh
# Makes a volume with a directory archive: `archived.sh`, as root, with the programs of version 0.2
# in PATH. It writes archived.xz, archive.tar.xz and archived.list to the current directory.
#
# Exactly the objects that no file needs contain the word "garbage".
set -eu
here=$(realpath "$(dirname "$0")") out=$PWD work=$(mktemp -d)
cd "$work"
mkdir at target

agent() {
    outrider archive run --settle 0s --catalog-interval 200ms --poll-interval 100ms "$@" at target &
    agent=$!
    until outrider archive status at >/dev/null 2>&1; do sleep 0.1; done
}
stop() { outrider archive sync at; kill $agent; wait $agent || true; }
released() { until [ "$(outrider stat -s online_blocks "$1")" = 0 ]; do sleep 0.1; done; }
garbage() { for name; do echo "garbage of $name" >"at/$name"; done; outrider archive sync at; }
# Deletes a file, replaces one by a rename, and overwrites one.
change() {
    garbage "deleted-$1" "replaced-$1" "rewritten-$1"
    rm "at/deleted-$1"
    echo "replaced $1" >at/next
    mv at/next "at/replaced-$1"
    echo "rewritten $1" >"at/rewritten-$1"
}

outrider mkfs -s 64M -Q 0,127.0.0.1,9402 volume
outrider mount -o quorum_slot_nr=0 volume at
python3 "$here/fill.py" at
find at/many -type f ! -name '*11' -delete
# Its copy has two windows.
yes wide | head -c 17M >at/wide

agent --high 0 --low 0
change pruned
outrider archive sync --sweep at
outrider archive prune --keep 0s at target
change swept
outrider archive sync --sweep at
for file in wide sparse small dir/medium dir/deep/large; do released "at/$file"; done
stop

# No sweep follows these changes, and the new files stay online.
agent
change late
mv at/dir/deep/deeper at/moved
yes partial | head -c 64K >at/partial
stop
outrider release at/partial -V "$(outrider seal at/partial)" -o 16K -l 16K
agent
cat at/dir/medium >/dev/null
stop
outrider umount at
xz -9 <volume >"$out/archived.xz"
tar -C target -cJf "$out/archive.tar.xz" .

# Listing stages every file.
outrider mount -o quorum_slot_nr=0 volume at
agent
python3 "$here/list.py" at >"$out/archived.list"
stop
outrider umount at
rm -r "$work"
