#!/bin/sh
# Makes a volume with a directory archive that records a deleted tree: `deleted.sh`, as root, with
# the programs of commit 5c2bacd8 in PATH. It writes deleted.xz, deleted.tar.xz, deleted.list for
# the volume and deleted-tree.list for that tree to the current directory.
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

outrider mkfs -s 64M -Q 0,127.0.0.1,9403 volume
outrider mount -o quorum_slot_nr=0 volume at
mkdir -p at/dir at/tree/sub
# Its copy has two windows.
yes wide | head -c 17M >at/wide
echo small >at/dir/small
truncate -s 1M at/dir/sparse
echo end >>at/dir/sparse
echo "garbage that is pruned" >at/pruned
echo "garbage of one" >at/tree/one
echo "garbage of two" >at/tree/sub/two
ln at/tree/one at/tree/sub/link
ln -s ../one at/tree/sub/symlink
setfattr -n user.tag -v value at/tree/sub at/tree/one at/dir/small
chown -R 1234:1234 at/tree/sub

agent --high 0 --low 0
outrider archive sync at
rm at/pruned
outrider archive sync at
outrider archive sync --sweep at
outrider archive prune --keep 0s at target
python3 "$here/list.py" at/tree >"$out/deleted-tree.list"
outrider archive sync at
rm -r at/tree
outrider archive sync at
for file in wide dir/small dir/sparse; do released "at/$file"; done
stop
outrider umount at
xz -9 <volume >"$out/deleted.xz"
tar -C target -cJf "$out/deleted.tar.xz" .

# Listing stages every file.
outrider mount -o quorum_slot_nr=0 volume at
agent
python3 "$here/list.py" at >"$out/deleted.list"
stop
outrider umount at
rm -r "$work"
