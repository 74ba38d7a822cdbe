#!/bin/sh
# Stores what a release writes: `sample.sh VERSION`, as root, with that release's programs in PATH,
# and in a network namespace of its own. It writes VERSION.tar.xz to the current directory:
#
#   at-rest         a volume with all features of the release, after a clean shutdown
#   crashed         a copy in use, whose file `journaled` is complete only in a journal
#   archive/        their archive, which alone has the data of the file `released`
#   replica         from 0.5 on: a replica, from before `journaled`
#   tree.list       the output of list.py for the directory `tree`
#   snapshot.list   from 0.4 on: the same in the snapshots `kept` and `private`
#   quotas.json     the output of `quota list --json`
set -eu
version=$1 here=$(realpath "$(dirname "$0")") out=$PWD work=$(mktemp -d)
minor=${version#0.}
cd "$work"
mkdir -p mnt sample/archive
export OUTRIDER_STATE="$work" OUTRIDER_DRIVER=test.outrider
export OUTRIDER_UUID=11111111-2222-4333-8444-555555555555

since() { [ "$minor" -ge "${1#0.}" ]; }
await() { until "$@" >/dev/null 2>&1; do sleep 0.1; done; }
end() { kill "$1"; wait "$1" || true; }

# Calls the controller. Its request is a Python expression of field(number, bytes or integer).
call() {
    python3 - "$2" <<'END' >request
import sys
def varint(n): return bytes([n & 127 | 128]) + varint(n >> 7) if n > 127 else bytes([n])
def field(number, value):
    if isinstance(value, int): return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value
body = eval(sys.argv[1])
sys.stdout.buffer.write(b"\0" + len(body).to_bytes(4, "big") + body)
END
    curl -sS --http2-prior-knowledge --unix-socket controller -D headers -o /dev/null \
        -H content-type:application/grpc -H te:trailers --data-binary @request \
        "http://localhost/csi.v1.Controller/$1"
    grep -q '^grpc-status: 0' headers
}
# A ReadWriteOnce claim of 4 MiB with one file.
claim() {
    call CreateVolume "field(1, b'$1') + field(2, field(1, 4 << 20)) \
        + field(3, field(2, b'') + field(3, field(1, 1)))"
    echo "of the claim $1" >"mnt/kubernetes/claims/$1/data/file"
}

features=quotas,wire-encryption
if since 0.4; then features=$features,snapshots,checksums,metadata-quotas; fi
outrider mkfs -s 128M -O "$features" -U "$OUTRIDER_UUID" -Q "0,127.0.0.1,$((9410 + minor))" volume
outrider server --slot 0 volume &
server=$!
outrider mount volume mnt

# An incident: the mount's process dies, and is restarted.
if since 0.6; then
    kill -KILL "$(python3 -c 'import os; print(int(os.getxattr("mnt", "outrider.pid")))')"
    await touch mnt/restarted
    await sh -c 'outrider incidents list volume | grep -q restarted'
fi

mkdir mnt/tree
python3 "$here/fill.py" mnt/tree
find mnt/tree/many -type f ! -name '*11' -delete
python3 - <<'END'
import os, struct
# The owner, the user 1234, the group, the mask and the others.
entries = [(1, 7, -1), (2, 6, 1234), (4, 5, -1), (16, 7, -1), (32, 0, -1)]
acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
os.setxattr("mnt/tree/small", "system.posix_acl_access", acl)
os.setxattr("mnt/tree/dir", "system.posix_acl_default", acl)
END
outrider quota set --bytes 20M --inodes 500 mnt/tree/dir
outrider quota set --bytes 8M --inodes 100 mnt/tree/dir/deep
outrider quota set --user 1234 --bytes 1M mnt
echo immutable >mnt/immutable
chattr +i mnt/immutable

outrider-csi controller --no-watch --socket controller --trash-time 100y \
    $(if since 0.5; then echo --volume-snapshots; fi) &
controller=$!
await test -S controller
claim kept
claim deleted
call DeleteVolume "field(1, b'$OUTRIDER_UUID/deleted')"
if since 0.5; then
    await call CreateSnapshot "field(1, b'$OUTRIDER_UUID/kept') + field(2, b'earlier')"
    await test -e mnt/kubernetes/snapshots/earlier/data/file
fi
end $controller

yes released | head -c 1M >mnt/released
outrider archive run --settle 0s --poll-interval 100ms mnt sample/archive &
agent=$!
await outrider archive status mnt
outrider archive sync mnt
outrider archive release mnt/released
end $agent
[ "$(outrider stat -s online_blocks mnt/released)" = 0 ]

if since 0.4; then
    outrider clone mnt/tree/dir/deep/large mnt/tree/clone
    outrider snapshot create mnt kept
    outrider snapshot create --private mnt private
    python3 "$here/list.py" mnt/tree >sample/snapshot.list

    # These blocks are then shared in each way, and some are left only in the snapshots.
    echo changed | dd of=mnt/tree/clone bs=4K seek=3 conv=notrunc status=none
    rm mnt/tree/dir/medium
fi
if since 0.5; then
    outrider snapshot hold mnt kept
    outrider replica sync sample/replica --create -- outrider replica serve volume
fi
python3 "$here/list.py" mnt/tree >sample/tree.list

# While the server is stopped, an fsync reaches only the journal.
echo begun >mnt/journaled
sync mnt/journaled
sleep 2
kill -STOP $server
echo ended | dd of=mnt/journaled oflag=append conv=notrunc,fsync status=none
cp --sparse=always volume sample/crashed
kill -CONT $server

outrider quota list --json mnt >sample/quotas.json
outrider umount mnt
end $server
cp --sparse=always volume sample/at-rest
XZ_OPT=-9 tar -C sample --sparse -cJf "$out/$version.tar.xz" .
cd "$out"
rm -r "$work"
