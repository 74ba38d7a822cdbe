"""Volumes on LUKS and LVM, and the layers that hosts cannot share."""

import json
import mmap
from pathlib import Path

from guest import Guest, until
from hosts import MOUNT, Cluster, each
from incidents import Incident, Workload, require

PAGE = Path(__file__).resolve().parents[2] / "docs/deploy/encryption.md"
KEY = "/etc/cryptsetup-keys.d/data.key"
DISK = "/dev/vdb"
NAME, CONTENT = "name-of-a-secret-file", "content of a secret file"
GROWTH_MIB = 256
LVM = "vgcreate -q test $a $b; device=/dev/test/top; create='lvcreate -qy -n top test'"
MD = "device=/dev/md9; create='mdadm -q --create $device --run --raid-devices 2 $a $b --level'"
# Each makes $device from the loop devices $a and $b. The text is in its warning, if it has one.
STACKS = [
    (f"{LVM}; $create -L 80M", ""),
    (f"{LVM}; $create -L 80M --stripes 2", ""),
    (f"{MD}; eval $create 0", ""),
    (f"{MD}; eval $create 1 --assume-clean", "MD RAID"),
    (f"{LVM}; $create -L 80M --type raid1 --nosync", "device-mapper RAID"),
    (f"{LVM}; $create -L 80M; lvcreate -qy -s -L 8M test/top", "snapshot"),
    (f"{LVM}; $create -V 80M -L 90M --thinpool pool", "a thin volume"),
    (f"""{LVM}; $create -L 80M; lvcreate -qy -an -n fast -L 32M test $b
        lvconvert -qy --type cache --cachevol fast test/top""", "dm-cache"),
    ("""echo key > /tmp/key; device=/dev/mapper/top
        cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 \
            --integrity hmac-sha256 $a /tmp/key
        cryptsetup open --key-file /tmp/key $a top""", "dm-integrity"),
    ("""echo key > /tmp/key; device=/dev/mapper/top
        options='--pbkdf pbkdf2 --pbkdf-force-iterations 1000 --key-file /tmp/key'
        cryptsetup luksFormat -q $options $a
        cryptsetup reencrypt $options --hotzone-size 256K --progress-frequency 1 $a > /tmp/done &
        until grep -qs written /tmp/done; do kill -0 $!; sleep 0.1; done; kill $!; wait $! || true
        cryptsetup open --key-file /tmp/key $a top""", "an unfinished reencryption"),
]
REMOVE_STACK = """udevadm settle; [ ! -e /dev/mapper/top ] || cryptsetup close top
[ ! -e /dev/md9 ] || mdadm -q --stop /dev/md9; [ ! -e /dev/test ] || vgremove -qff test
losetup --detach-all; rm /tmp/a /tmp/b"""


def remarks(host: Guest, device: str) -> list[dict[str, str]]:
    """The remarks of `outrider doctor` on a device's layers."""
    report = json.loads(host.attempt(f"outrider doctor --json {device} 2> /dev/null")[1])
    return [it for it in report["remarks"] if it["check"] == "layers" and device in it["subject"]]


def warnings(cluster: Cluster) -> None:
    """mkfs and doctor warn of each layer that keeps state, and of no other."""
    host = cluster.hosts[0]
    for script, kind in STACKS:
        device = host.sh(f"""modprobe loop; truncate -s 128M /tmp/a /tmp/b
            a=$(losetup --find --show /tmp/a); b=$(losetup --find --show /tmp/b)
            {{ {script}
            }} > /tmp/log 2>&1 || {{ cat /tmp/log; false; }}; udevadm settle; realpath $device""")
        said, found = host.sh(f"outrider mkfs -f {device} 2>&1"), remarks(host, device)
        require(("keeps state" in said) == bool(kind) and kind in said, f"mkfs says: {said}")
        require([it["level"] for it in found] == ["warning" if kind else "ok"], f"doctor: {found}")
        print(f"  {found[0]['finding']}", flush=True)
        host.sh(REMOVE_STACK)
    cluster.create_volume()


def grow_and_trim(cluster: Cluster) -> None:
    """The volume grows under load, and its discards reach the disk."""
    cluster.create_volume()
    first, other = cluster.hosts[:2]
    found = remarks(first, first.sh(f"realpath {cluster.device}"))
    require([it["level"] for it in found] == ["ok"], f"doctor: {found}")
    load = Workload(other)

    def size() -> int:
        return int(json.loads(other.sh(f"outrider df --json {MOUNT}"))["bytes"])

    before = size()
    if cluster.storage.layer == "luks":
        arguments = {"device": "disk", "size": cluster.disk.stat().st_size + (GROWTH_MIB << 20)}
        resize = json.dumps({"execute": "block_resize", "arguments": arguments})
        for host in cluster.hosts:
            host.request(host.name, "monitor", resize)
            until("the disk has grown",
                  lambda: int(host.sh(f"blockdev --getsize64 {DISK}")) == arguments["size"])
        grow = refresh = f"cryptsetup resize data --key-file {KEY}"
    else:
        grow, refresh = f"lvextend -L +{GROWTH_MIB}M shared/data", "lvchange --refresh shared/data"
    first.sh(grow)
    require(first.attempt(f"outrider resize {MOUNT}")[0] != 0, "it grew before each host saw that")
    each(lambda host: host.sh(refresh), cluster.hosts[1:])
    first.sh(f"outrider resize {MOUNT}")
    require(size() == before + (GROWTH_MIB << 20), f"it has {size()} bytes, and had {before}")
    first.sh(f"outrider trim {MOUNT}")
    discarded_mib = int(first.sh("cat /sys/block/vdb/stat").split()[13]) >> 11
    require(discarded_mib > GROWTH_MIB, f"only {discarded_mib} MiB were discarded")
    print(f"  it has grown by {GROWTH_MIB} MiB, and the disk has discarded {discarded_mib} MiB")
    load.require_progress()
    load.stop()
    load.verify(first)


def follow_page(cluster: Cluster) -> None:
    """Encrypts the disk again, with the commands of the manual."""
    create, open_disk = (it.removeprefix("sh\n") for it in PAGE.read_text().split("```")[1::2])
    each(lambda host: host.sh("cryptsetup close data"), cluster.hosts)
    first = cluster.hosts[0]
    # The default derivation of the key would take minutes in an emulated guest.
    fast = f"--pbkdf pbkdf2 --pbkdf-force-iterations 1000 {DISK}"
    first.sh(f"rm {KEY}\n" + create.replace("/dev/sdb", fast))
    key = first.sh(f"base64 {KEY}").encode()
    each(lambda host: host.sh(f"base64 -d > {KEY}\n{open_disk}", key), cluster.hosts)
    cluster.create_volume()
    for host in cluster.hosts:
        host.sh(f"""sed -i s/noauto/nofail/ /etc/fstab
            systemctl -q enable outrider-server@{host.number - 1}; sync""")


def await_boot(host: Guest) -> None:
    """Boots a host, which must open the disk, start its server and mount the volume by itself."""
    host.boot()
    until("the volume is mounted", lambda: host.attempt(f"mountpoint -q {MOUNT}")[0] == 0)
    restarts = host.sh(f"systemctl show --value -p NRestarts outrider-server@{host.number - 1}")
    require(restarts == "0", f"its server was started too early, and {restarts} more times")


def luks(cluster: Cluster) -> None:
    """The leader's host loses its power and boots, and later shuts down. The disk shows no file."""
    follow_page(cluster)
    victim, other = cluster.choose(leader=True)
    victim.sh(f"cd {MOUNT}; yes {CONTENT} | head -c 1M > {NAME} || true; sync .")
    load = Workload(victim)
    victim.power_off()
    load.verify(other)
    await_boot(victim)
    load.verify(victim)
    victim.sh("systemd-run -q --on-active=1 systemctl poweroff")
    until("it is off", lambda: "Power down" in Path(victim.console).read_text(errors="replace"))
    victim.power_off()
    await_boot(victim)
    log = victim.sh("journalctl -b -1 -o cat -u 'outrider*' -u data.mount -u 'systemd-crypt*'")
    steps = ["Unmounted data.mount", "Stopped outrider-server@", "Stopped systemd-cryptsetup@data"]
    places = [log.find(step) for step in steps]
    require(0 <= places[0] < places[1] < places[2] and "Failed" not in log, f"shutdown:\n{log}")
    print("  after a power cut and after a shutdown, the host has mounted the volume by itself")
    with cluster.disk.open("rb") as file:
        disk = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
        for text in NAME, CONTENT:
            # The same search finds it above the encryption.
            other.sh(f"grep -qaF '{text}' <(dd if={cluster.device} bs=1M iflag=direct status=none)")
            require(disk.find(text.encode()) < 0, f"the disk has the text {text!r}")
    print("  neither the name nor the content of a file is on the raw disk")
    for host in cluster.hosts:
        host.sh(f"""systemctl -q disable outrider-server@{host.number - 1}; : > /etc/crypttab
            rm -r /etc/systemd/system/outrider-server@.service.d; sed -i s/nofail/noauto/ /etc/fstab
            sync""")


LAYERS = {
    "layer-warnings": Incident(warnings, layers=(None,), needs_virtio=True),
    "layer-growth": Incident(grow_and_trim, layers=("luks", "lvm"), needs_virtio=True),
    "luks": Incident(luks, layers=("luks",), needs_virtio=True),
}
