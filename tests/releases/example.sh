# Runs one example of a released manual, as it is printed there. The example is in $EXAMPLE.
#
# Its case below prepares what the page assumes, runs it, and checks its effect. An example without
# a case fails. `cargo xtask releases` runs this under confined.sh, which it needs: it installs
# $PROGRAMS, and formats /dev/sdb.
set -eE -o pipefail
[ "$(findmnt -no SOURCE,FSTYPE / | xargs)" = "confined overlay" ] || exit 2
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
packaging=$PWD/xtask/packaging
export PATH=/usr/sbin:/usr/bin:$PATH

# Ends the case of a block that is not run.
skip() {
    echo "$1"
    exit 77
}

# Runs the example. The arguments are the exit codes of those commands that must fail.
example() {
    local codes=() handler=$(trap -p ERR)
    trap 'codes+=($?)' ERR
    set +eE
    eval "$EXAMPLE"
    set -eE
    eval "$handler"
    [ "${codes[*]}" = "$*" ] || { echo "failures: '${codes[*]}', expected '$*'" && exit 1; }
}

# The same for a transcript, whose commands follow a prompt. Its output is kept in `printed`.
transcript() {
    EXAMPLE=$(sed -En 's/^[a-z]*[#$] //p' <<<"$EXAMPLE") example >/tmp/printed
}

printed() { grep -E -- "$1" /tmp/printed || ! cat /tmp/printed; }
eventually() { timeout 50 sh -c 'until "$@"; do sleep 1; done' sh "$@"; }

# Stand-ins. The package is installed already, and a task only parses its options.
apt() { :; }
cargo() { [ "$1" = install ] || "$XTASK" "${@:2}" --help >/dev/null; }

# Links the volume's label, as the packaged rule does.
udevadm() {
    mkdir -p /dev/disk/by-label
    (. <(outrider probe --udev /dev/sdb) && ln -sf /dev/sdb "/dev/disk/by-label/$ID_FS_LABEL_ENC")
}

# Calls the hook, as libvirt does before it starts a domain whose disk has the same name.
virsh() {
    echo "<source type='unix' path='/run/outrider-export/$2.sock'/>" |
        /etc/libvirt/hooks/qemu.d/outrider "$2" prepare begin -
}

qemu-system-x86_64() { [ -S /run/web.sock ]; }

# Starts, stops or restarts the command of a packaged unit. A timer runs its service once.
systemctl() {
    local unit=${!#}
    unit=${unit%.timer}
    [ "$unit" != libvirtd ] || return 0
    case $1 in
    start | enable)
        (
            set -a
            . <(sed -En "s,%f,/%i,; s/%i/${unit#*@}/; s/^Environment=//p; s/^ExecStart=/exec /p
                s/^EnvironmentFile=-?(.*)/[ ! -e \1 ] || . \1/p" "$packaging/${unit%@*}@.service")
        ) &
        echo $! >"/run/$unit"
        [[ $unit != *archive* ]] || eventually outrider archive status /data
        ;;
    stop | disable) kill "$(<"/run/$unit")" && wait "$(<"/run/$unit")" ;;
    restart) systemctl stop "$unit" && systemctl start "$unit" && has_leader ;;
    *) [ "$1" = daemon-reload ] ;;
    esac
}

# Creates /dev/NAME, with the file /images/FILE behind it.
disk() {
    truncate -s 256M "/images/$2"
    ln -s "$(losetup --find --show "/images/$2")" "/dev/$1"
}

# Creates the volume, with further options for mkfs.
formatted() {
    outrider mkfs -L data -Q 0,10.0.0.1,7000 -Q 1,10.0.0.2,7000 "$@" /dev/sdb
    udevadm trigger
    echo VOLUME=/dev/sdb >/etc/default/outrider
}

served() {
    formatted "$@"
    systemctl start outrider-server@0
}

# Mounts the volume at DIR, and gives it a file. The other arguments are for mkfs.
mounted() {
    served "${@:2}"
    mkdir -p "$1"
    outrider mount /dev/sdb "$1"
    echo precious >"$1/file"
    sync "$1"
}

has_file() { [ "$(<"$1/file")" = precious ]; }
in_tar() { [ "$(tar -xOf "$1" ./file)" = precious ]; }
in_copy() { outrider mount -o snapshot "$1" /snap && has_file /snap; }
has_leader() { eventually outrider df /dev/sdb; }

has_feature() {
    outrider status --json "${2-/data}" |
        python3 -c 'import json, sys; assert sys.argv[1] in json.load(sys.stdin)["features"]' "$1"
}

with_quotas() {
    mounted /mnt/shared -O quotas
    mkdir -p /mnt/shared/{builds,team/alice}
    echo alice:x:4711:4711::/: >>/etc/passwd
    echo students:x:4712: >>/etc/group
}

# Mounts a volume with the snapshot `monday`, in which these files are precious. They then change.
since_monday() {
    mounted /data -O snapshots
    for file; do install -D /data/file "/data/$file"; done
    outrider snapshot create /data monday
    for file; do echo changed >"/data/$file"; done
}

# Mounts the volume with an image, and describes the export `web`.
with_image() {
    mounted /data
    truncate -s 1M /data/web.raw
    mkdir -p /etc/outrider-export /etc/libvirt/hooks/qemu.d
    echo IMAGE=/data/web.raw >/etc/outrider-export/web.conf
}

with_hook() { ln -s /usr/sbin/outrider-libvirt-hook /etc/libvirt/hooks/qemu.d/outrider; }
is_exported() { outrider export list | grep /data/web.raw; }

snapshot() {
    mounted /data
    outrider freeze /data -- take-snapshot
}

stop() {
    outrider umount /data
    systemctl stop outrider-server@0
}

resume() {
    systemctl start outrider-server@0
    outrider mount /dev/sdb /data
}

# Leaves a stopped volume that has lost the inode of its file, and a backup.
corrupt() {
    mounted /data --no-redundancy
    # These keep that inode out of the blocks that have its name and the root.
    rm /data/file
    touch /data/{1..100}
    echo precious >/data/file
    tar -C /data -cf /srv/backup.tar .
    local ino=$(stat -c %i /data/file)
    stop
    perl -e 'open D, "+<", "/dev/sdb"; my $key = pack "CQ>Cx17", 3, $ARGV[0], 1;
        while (sysread D, $_, 4096) {
            next if substr($_, 4, 4) ne "ORri" || index($_, $key) < 0;
            sysseek D, -4096, 1; syswrite D, "Z" x 4096 }' "$ino"
}

repaired() {
    corrupt
    outrider repair --undo /root/sdb.undo --restore-list /root/sdb.lost /dev/sdb || [ $? = 1 ]
}

# Mounts a volume that is closed, because it has lost its last two commits.
closed() {
    mounted /data --no-redundancy
    stop
    outrider print --json /dev/sdb roots | python3 -c 'import json, os, sys
for root in sorted(json.load(sys.stdin)["roots"], key=lambda root: root["commit"])[-2:]:
    os.pwrite(os.open("/dev/sdb", os.O_WRONLY | os.O_SYNC), b"Z" * 4096, root["blkno"] * 4096)'
    outrider tune --forget-commits --fenced any /dev/sdb
    outrider repair --fenced any /dev/sdb || [ $? = 1 ]
    systemctl start outrider-server@0
    outrider mount -o closed /dev/sdb /data
}

# Leaves slot 1 to a dead server of another host. Sets `id` to what a successor must confirm.
lost_server() {
    formatted
    printf '%032d\n' 1 >/etc/machine-id
    systemctl start outrider-server@1
    has_leader
    kill -KILL $!
    wait $! || :
    printf '%032d\n' 2 >/etc/machine-id
    timeout 50 outrider server --slot 1 /dev/sdb 2>/tmp/printed || [ $? = 1 ]
    id=$(printed 'with --fenced ' | sed -En '$s/.*--fenced ([0-9a-f-]+).*/\1/p')
}

# Mounts the volume as client 1. Client 2 has died with its watchdog, so its exit is not reported.
lost_client() {
    mounted /data
    unshare --mount-proc --pid --fork sh -c 'outrider mount /dev/sdb /mnt && touch /mnt/lost'
}

has_clients() {
    [ "$(outrider print --json /dev/sdb clients | grep -o '"boot"' | wc -l)" = "$1" ]
}

configure_archive() {
    mkdir -p /etc/outrider-archive TARGET
    echo "MOUNT=/data TARGET=$PWD/TARGET OPTIONS=--settle=0s" >/etc/outrider-archive/data.conf
}

# Mounts the volume, and archives these files.
archived() {
    mounted /data
    for file; do install -D /data/file "/data/$file"; done
    configure_archive
    systemctl start outrider-archive@data
    outrider archive sync /data
}

# Archives these files, and sets `at` to a time at which the archive had them.
archived_until_now() {
    archived "$@"
    sleep 1
    at=$(date '+%F %T')
    sleep 1
}

case $EXAMPLE in
NFS_CORE_PARAM* | MOUNT=* | VOLUME=* | E-DIRENT* | ' '*'host A'*) skip "not a command" ;;
'# /etc/'*) skip "configures another project's server" ;;
'helm install'* | *kubectl*) skip "needs Kubernetes" ;;
'apt update'*) skip "needs the release's package" ;;
udevadm*) skip "needs udev" ;;
pjdfstest*) skip "other projects' test suites" ;;
journalctl* | *outrider-trace*) skip "needs the journal, or the trace of a guest" ;;
qemu-system* | 'qm set'* | *'qm create'* | -drive*) skip "needs a hypervisor" ;;
'outrider reserve on'*) skip "needs a SCSI or NVMe disk" ;;
*'cryptsetup luksFormat'*) skip "needs the device mapper" ;;
'# on host'*) skip "needs two hosts; scripts/replicas.py runs the present page" ;;
'find /proc/PID'*) skip "needs a mount that cannot exit" ;;
esac

mount -o remount,bind,ro /sys
cp --remove-destination "$PROGRAMS"/outrider{,-archive} /usr/bin
helpers=$(sed -n 's,^usr/sbin/,/&,p' "$packaging/contents")
for helper in $helpers; do ln -sf /usr/bin/outrider "$helper"; done
cp --remove-destination "$packaging/outrider-libvirt-hook" /usr/sbin/outrider-libvirt-hook
chmod +x /usr/sbin/outrider-libvirt-hook
[ ! -f "$RCLONE" ] || PATH=${RCLONE%/*}:$PATH
for host in 1 2 3 4; do ip address add 10.0.0.$host/32 dev lo; done
echo 10.0.0.4 meta3.example.org >>/etc/hosts
for dir in /images /backup /snap /mnt /srv; do
    mount --bind -o X-mount.mkdir "$(mktemp -d)" $dir
done
# No volume of this machine may be found by the label that the examples use.
for device in $(losetup --noheadings --output NAME); do
    [[ $(outrider probe --udev "$device") != *LABEL=data* ]] || rm "$device"
done
disk sdb volume
disk sdc snapshot
printf '#!/bin/sh\ndd if=/dev/sdb of=/dev/sdc bs=16M iflag=direct oflag=direct\n' |
    install /dev/stdin /usr/bin/take-snapshot
cd "$(mktemp -d)"

case $EXAMPLE in
# Installation
'cargo xtask'*) example ;;
'cargo install'*) example; mountpoint /mnt ;;
'outrider mkfs -L'*) example; outrider check /dev/sdb ;;
'outrider mkfs -s 1G'*'status one'?) example; echo precious >one/file; has_file two ;;
'echo VOLUME='*) formatted; example; has_leader ;;
'mkdir /data'*) served; example; mountpoint /data ;;
'LABEL=data /data'*) formatted; echo "$EXAMPLE" >/etc/fstab; mkdir -p /data; mount /data
    has_leader ;;
'outrider server --slot 0'*) formatted; example & has_leader ;;
*'restart libvirtd'*) with_image; example; virsh start web; is_exported ;;
*'ln -s'*) rm $helpers; example; mkfs -t outrider /dev/sdb; fsck -t outrider /dev/sdb
    mount -t outrider -o quorum_slot_nr=0 /dev/sdb /mnt; umount /mnt ;;
*'probe --rule'*) formatted; mkdir -p /etc/udev/rules.d; example
    grep outrider /etc/udev/rules.d/61-outrider.rules ;;
*'completions bash'*) example; complete -p outrider ;;
*'(deleted)'*) served; has_leader; rm /usr/bin/outrider; set +o pipefail; example ;;

# Upgrade
*'systemctl restart outrider'*) mounted /data; example; has_file /data ;;
'outrider enable quotas /data'?) mounted /data; example; has_feature quotas ;;
'outrider enable quotas'*) mounted /data --compat 0.1 -O settings; example; has_feature quotas
    has_feature archive ;;
'outrider enable metadata-quotas'*) with_quotas; example
    has_feature metadata-quotas /mnt/shared ;;
'outrider enable 0.2'*) mounted /data --compat 0.1; example; has_feature archive ;;
'outrider enable wire-encryption'*) mounted /data --compat 0.3; example
    has_feature wire-encryption ;;
'outrider tune -O 0.2,'*) mounted /data --compat 0.1; stop; example; resume
    has_feature acls; has_feature redundancy; has_file /data ;;

# Failures
*'--fenced ID'*) lost_server; EXAMPLE=${EXAMPLE/ID/$id} example & has_leader
    ss --listening --tcp --numeric >/tmp/printed; printed 10.0.0.3:7000 ;;
'outrider fenced'*) lost_client; has_clients 2; EXAMPLE=${EXAMPLE/ N / 2 } example; has_clients 1 ;;

# Exports
'truncate -s 20G'*) mounted /data; example; [ "$(stat -c %s /data/web.raw)" = $((20 << 30)) ] ;;
'truncate -s 30G'*) with_image; outrider export add /data/web.raw /run/web.sock; example
    [ "$(stat -c %s /data/web.raw)" = $((30 << 30)) ] ;;
*'--owner libvirt-qemu'*) with_image; echo libvirt-qemu:x:4713:4713::/: >>/etc/passwd; with_hook
    example; virsh start web; [ "$(stat -c %U /run/outrider-export/web.sock)" = libvirt-qemu ] ;;
'virsh start'*) with_image; with_hook; example >/tmp/printed; printed web.raw ;;
*outrider-export@web*) with_image; mkdir /run/outrider-export; example; wait $!; is_exported ;;
*'export add'*qemu-system*) with_image; example; [ ! -e /run/web.sock ] ;;
*'export add'*) mounted /data; example >/tmp/printed; printed web.raw; [ -S /run/web.sock ] ;;
*'export remove'*) mounted /data; truncate -s 1M /data/web.raw
    outrider export add /data/web.raw /run/web.sock; example; [ ! -e /run/web.sock ] ;;

# Checksums, clones and snapshots
'outrider enable checksums'*) mounted /data --compat 0.3; example; has_feature checksums
    outrider scrub --data /data ;;
'outrider checksums show'*) mounted /data; example >/tmp/printed; printed '^on .*/data/file' ;;
'outrider checksums off'*) mounted /data; mkdir /data/db; example; cp /data/file /data/db
    outrider checksums show /data/db/file >/tmp/printed; printed '^off ' ;;
'outrider checksums add --unit'*) mounted /data; install -D -t /data/templates /data/file; example
    outrider checksums show /data/templates/file >/tmp/printed; printed '^on +4 KiB' ;;
*noverify*) mounted /data; install -D /data/file /data/films/one.mkv; example
    cmp /data/{file,films/one.rescued} ;;
'outrider enable clones'*) mounted /data; example; has_feature clones ;;
'outrider clone /data/template'*) mounted /data -O clones; cp /data/{file,template.raw}; example
    cmp /data/{file,web.raw} ;;
'outrider clone /data/web'*) mounted /data -O clones; cp /data/{file,web.raw}; example
    cmp /data/file /backup/web.raw ;;
*'--replace --in-place'*) since_monday db/file; example; has_file /data/db ;;
'outrider clone -r'*) since_monday db/file; example; has_file /data/db
    grep changed /data/db.test/file ;;
'outrider clone --replace'*) since_monday web.raw db/file; example; has_file /data/db
    cmp /data/{file,web.raw} ;;
'outrider enable snapshots'*) mounted /data; example >/tmp/printed; printed monday
    [ ! -e /data/.snapshots/monday ] ;;
'ls /data/.snapshots'*) since_monday home/ann/plan.txt; example >/tmp/printed; printed monday
    cmp /data/{file,home/ann/plan.txt} ;;
*outrider-snapshot@data.timer*) mounted /data -O snapshots; example; wait $!
    has_file /data/.snapshots/* ;;
'outrider snapshot hold'*) since_monday; example; has_feature snapshot-holds
    outrider snapshot delete /data monday ;;
'outrider snapshot delete --wait'*) since_monday; example; [ ! -e /data/.snapshots/monday ] ;;
'outrider snapshot diff'*rsync*) since_monday plan; cp -a /data/.snapshots/monday /copy
    outrider snapshot create /data tuesday; example; grep changed /copy/plan ;;
'outrider snapshot diff'*) since_monday plan; outrider snapshot create /data tuesday
    example >/tmp/printed; printed '^M /plan' ;;
*'tuesday --at'*) since_monday home/file; example
    grep changed /data/home/.snapshots/tuesday/file ;;

# Administration
# This volume has no fencing and no standby, so doctor warns.
'outrider doctor'?) mounted /data; EXAMPLE+=: example 1 >/tmp/printed; printed '^errors: 0' ;;
'outrider doctor --report'*) mounted /mnt/data; EXAMPLE+=: example 1
    python3 -m json.tool /tmp/outrider-report.json >/tmp/printed; printed /mnt/data ;;
'outrider status /data'*) mounted /data; example ;;
*log-level*) mounted /mnt/data; example ;;
*subdir=*) mounted /data; install -D -t /data/claims/a /data/file; mkdir /srv/a; example
    has_file /srv/a ;;
*'locks --holders'*) mounted /data; exec 9>/data/queue; flock 9; transcript
    printed 'holds.*flock' ;;
*'outrider resize'*) mounted /data; truncate -s 1G /images/volume; losetup --set-capacity /dev/sdb
    transcript; printed 'grown from 256 MiB to 1 GiB' ;;
*'enable settings'*) mounted /data --compat 0.1; transcript; printed 'enabled settings' ;;
*'servers add'*) mounted /data; systemctl start outrider-server@1; transcript
    printed 'removed slot 0'; printed '^3 .*meta3.example.org:12345' ;;
'outrider quota set /'*) with_quotas; example ;;
'outrider quota set --user'*) with_quotas; example >/tmp/printed; printed '(alice|4711).* 50 ?G' ;;
'outrider quota set --separate'*) with_quotas; cd /mnt/*; mkdir -p red/alice blue
    for dir in red red/alice blue; do outrider quota set $dir --bytes 10M; done
    ino=$(stat -c %i red/alice); example; [ "$(stat -c %i blue/alice)" = "$ino" ] ;;
'# kind'*) with_quotas; outrider quota set /mnt/shared/builds
    outrider quota set --from <(echo "$EXAMPLE") /mnt/shared ;;
'outrider walk-inodes'*) mounted /mnt/a; example >/tmp/printed
    printed " $(stat -c %i /mnt/a/file)$" ;;
*read-xattr-index*) mounted /mnt/a; setfattr -n scoutfs.hide.indx.age.5.47 /mnt/a/file; sync /mnt/a
    example >/tmp/printed; printed 47 ;;
*search-xattrs*) mounted /mnt/a; mkdir /mnt/b; outrider mount /dev/sdb /mnt/b; touch /mnt/a/plan
    example >/tmp/printed; printed plan; printed 4096 ;;

# Backup
# `scripts/snapshots.py nights` runs borg and restic.
'tar -C /snap -g'*) since_monday; outrider snapshot mount /data monday /snap
    EXAMPLE=$(head -1 <<<"$EXAMPLE") example; in_tar ./*.tar ;;
'sed -zi'*) tar -C /snap -g /var/lib/backup.state -cf empty.tar .; began=1000 example
    head -z -n1 /var/lib/backup.state >/tmp/printed; printed 999 ;;
*take-snapshot*rsync*) mounted /data; example; has_file /backup ;;
*take-snapshot*) mounted /data; example; in_tar backup.tar ;;
*'create /data backup'*) mounted /data -O snapshots; sh -c "$EXAMPLE"; in_tar backup.tar
    [ ! -e /data/.snapshots/backup ] ;;
'sync /data'*) snapshot; example; in_tar backup.tar ;;
'tar -C /data'*'-cf /srv/backup.tar'*) archived; example; in_tar /srv/backup.tar ;;
'tar -C /data'*) mounted /data; tar -C /data -cf backup.tar .; rm /data/file; example
    has_file /data ;;
*/backup/volume*) mounted /data; example; in_copy /backup/volume ;;
token=*) mounted /data; example; timeout 20 rm /data/file ;;
*backup.next*) snapshot; in_copy /dev/sdc; example; has_file /backup
    (($(</var/lib/backup.next) > 1)) ;;
'dd if=/dev/sdc'*) snapshot; rm /data/file; stop; example; in_copy /dev/sdb ;;
*'SNAPSHOT DIR'*) snapshot; ln -s /dev/sdc SNAPSHOT; mkdir DIR; example; has_file DIR ;;
*'any COPY'*) snapshot; ln -s /dev/sdc COPY; EXAMPLE=${EXAMPLE/ADDR,PORT/10.0.0.4,7000} example
    outrider print COPY super >/tmp/printed; printed 10.0.0.4:7000 ;;

# Recovery
'outrider umount /data'*) mounted /data; example; outrider tune -L unused /dev/sdb ;;
'outrider salvage'*) mounted /data; stop; example; in_tar /srv/salvaged.tar ;;
'outrider repair -n'*) corrupt; example 4 1; grep -z file /root/sdb.lost ;;
*'repair --revert'*) repaired; example; EXAMPLE='outrider check /dev/sdb; :' example 4 ;;
'[ ! -s /root/sdb.lost ]'*) repaired; resume; example; has_file /data ;;
*'-T /root/sdb.lost'*) repaired; example; has_file /data ;;
*--files-from=/root/sdb.lost*) repaired; resume; tar -C /backup -xf /srv/backup.tar; example
    has_file /data ;;
*'--sizelimit BYTES'*) mounted /data; stop; truncate -s 1G /images/volume
    EXAMPLE=${EXAMPLE/BYTES DEVICE/256M /images/volume} example >/tmp/printed
    in_copy "$(</tmp/printed)" ;;
*'tune --reopen'*) closed; echo precious >/backup/file; example; in_copy /dev/sdb ;;

# Offline data, and the archiver
'version=$(outrider seal'*) mounted /mnt/a; cp /mnt/a/{file,film}; example; wait $!
    cmp /mnt/a/{file,film} ;;
*'rclone serve'*) example >/tmp/printed; printed 'all files are intact' ;;
'systemctl start outrider-server'*'archive adopt'*) archived
    systemctl stop outrider-archive@data || [ $? = 143 ]; stop; example; has_file /data ;;
'[ ! -d /data/lost ]'*) mounted /data; install -D -t /data/lost/dir /data/file; example
    has_file /data/dir ;;
'while IFS='*sdb.lost*) archived_until_now dir/file; rm /data/dir/file
    printf './dir/file\0' >/root/sdb.lost; EXAMPLE=${EXAMPLE/TIME/$at} example
    has_file /data/dir ;;
*--attributes-only*) archived_until_now FILE; chmod 600 /data/FILE
    EXAMPLE=${EXAMPLE/TIME/$at} example; [ "$(stat -c %a /data/FILE)" = 755 ] ;;
'outrider archive sync --sweep'*) archived; example ;;
*outrider-archive@data*) mounted /data; configure_archive; example ;;
*'archive pin'*) archived results/{inputs/mesh,run6/field,run7/field}; cd /data; transcript
    printed '^online +copied +pinned .*mesh'; printed '^offline .*run6'; printed '^online .*run7' ;;
*'archive restore /data/projects/x'*) archived_until_now projects/x/file
    rm -r /data/projects/x; EXAMPLE=${EXAMPLE/2026-03-01 14:30/$at} example
    has_file /data/projects/x ;;
'outrider archive run'*) mounted /data; mkdir /srv/archive; example &
    eventually outrider archive sync /data; outrider archive verify /data /srv/archive ;;
*'archive versions'*) archived alice/thesis; sleep 1; at=$(date -u +%FT%T.%3NZ); sleep 1
    rm /data/alice/thesis; outrider archive sync /data
    EXAMPLE=${EXAMPLE//2026-03-01T13:28:41.007Z/$at} transcript; printed 'Z .* file$'
    cmp /data/{file,alice/thesis} ;;
'outrider archive rebuild'*) archived; systemctl stop outrider-archive@data || [ $? = 143 ]
    stop; served -f; outrider mount /dev/sdb /data; example; systemctl start outrider-archive@data
    has_file /data ;;
'outrider archive prune'*) archived; example; outrider archive verify /data TARGET ;;
*'archive adopt'*) archived; example ;;
*) echo "$0 has no case for this example"; exit 1 ;;
esac
