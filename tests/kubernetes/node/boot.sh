#!/bin/bash
# boot.sh NUMBER LOOP_DEVICE DISK_PATH TOOLS LOGS: process 1 of a node, in its new namespaces.
# The working directory is the node's own, and has its name.
set -eu
[ $$ = 1 ]
number=$1 loop=$2 disk=$3 tools=$4 logs=$5 here=${0%/*}
hostname "${PWD##*/}"

# Kubelet sets these for the whole host, or exits. It gets stand-ins with the values that it wants.
mount --bind -o ro /proc/sys /proc/sys
if [ -w /proc/sys/kernel/panic ] || [ -w /sys/fs/cgroup ]; then
    echo "the host's sysctls or cgroups are writable" >&2
    exit 1
fi
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p .)
    echo "${setting#*=}" >"$file"
    mount --bind -o ro "$file" "/proc/sys/${setting%=*}"
done

mkdir -p dev lib run etc etc.work "$logs"
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/{null,zero,full,random,urandom,tty,kmsg,fuse,loop-control,fd,std{in,out,err}} "$loop" dev
mkdir -p dev/{pts,shm} ".${disk%/*}"
ln -s "$loop" ".$disk"
ln -s pts/ptmx dev/ptmx
mount -t devpts -o ptmxmode=666 devpts dev/pts
mount --move dev /dev
printf '%032x\n' "$number" >etc/machine-id
mount -t overlay -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/etc.work" etc /etc
mount --bind lib /var/lib
mount --bind "$logs" /var/log
mount -t tmpfs run /run
mkdir -p /run/outrider /run/node/networks
mount --bind run /run/outrider
mount --make-rshared /

# The cluster adds eth0 when it sees this file.
touch unshared
timeout 30 sh -c 'until ip link set eth0 up; do sleep 0.1; done'
ip link set lo up
ip link add pods address "02:00:00:00:01:0$number" up type bridge
ip link set eth0 master pods
ip address add "192.0.2.1$number/24" dev pods
cat >/run/node/networks/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "ipam": {
  "type": "host-local", "subnet": "192.0.2.0/24",
  "rangeStart": "192.0.2.$((number * 64))", "rangeEnd": "192.0.2.$((number * 64 + 62))"}}]}
END
ln -s "$tools/debian/usr/lib/cni" /run/node/cni

# With this option, runc does without cgroups.
printf '#!/bin/sh\nexec runc --rootless=true "$@"\n' >/run/node/runc
chmod +x /run/node/runc
containerd --config "$here/containerd.toml" >/var/log/containerd.log 2>&1 &
timeout 60 sh -c 'until ctr --connect-timeout 1s version; do sleep 0.1; done'
for image in ../images/*; do
    ctr -n k8s.io images import "$image"
done
kubelet --config "$here/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip "192.0.2.1$number" -v2 &
wait
