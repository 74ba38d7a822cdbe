"""Unusual devices for single incidents. Each is set up before the volume, and removed after it.

Nothing is removed after a failure, because the guests then boot again.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from guest import until
from hosts import Cluster

# The iSCSI target of tests/cluster/src/linux/storage.sh.
PORTALS = ["10.78.0.9", "10.78.0.19"]
IQN = "iqn.2003-01.test.outrider"
# LIO's backstores, and its target ports without their numbers: the last byte of the address.
ISCSI_STORES = "/sys/kernel/config/target/core/iblock_0"
ISCSI_PORTS = f"/sys/kernel/config/target/iscsi/{IQN}:disk/tpgt_"
SECOND_PORT = ISCSI_PORTS + PORTALS[1].rpartition(".")[2]
# The first store has opened the disk exclusively. One serial number makes both one multipath map.
SECOND_STORE = f"""mkdir {ISCSI_STORES}/second; cd {ISCSI_STORES}/second
echo -n udev_path=$(losetup --find --show --direct-io=on /dev/vdb) > control
echo outrider > wwn/vpd_unit_serial; echo 1 > enable"""
STANDBY = f"""cd {ISCSI_STORES}/disk/alua; mkdir standby; echo 2 > standby/tg_pt_gp_id
echo 2 > standby/alua_access_state; echo standby > {SECOND_PORT}/lun/lun_0/alua_tg_pt_gp"""
# Registers the key 7 for a third initiator.
REGISTER_AND_LEAVE = f"""echo InitiatorName={IQN}:host3 > /etc/iscsi/initiatorname.iscsi
systemctl start iscsid; node='iscsiadm -m node -T {IQN}:disk -p {PORTALS[0]}'
$node -o new; $node -l; timeout 120 sh -c 'until [ -b /dev/sda ]; do sleep 0.2; done'
sg_turs /dev/sda || true; sg_persist --out --register-ignore --param-sark=7 /dev/sda; $node -u"""
DISCARD_DELAY_MS = 12000


def await_paths(cluster: Cluster, states: list[str]) -> None:
    """Waits until multipathd on each host has found its paths in these states."""
    listing = "multipathd show paths raw format %T"
    for host in cluster.hosts:
        host.sh("multipathd reconfigure")
        until(f"the paths are {states}", lambda: sorted(host.sh(listing).split()) == states)


def serve_second_path(cluster: Cluster, store: str) -> None:
    """Makes the target's second port serve this backstore."""
    cluster.guests[-1].sh(
        f"""cd {SECOND_PORT}; rm acls/*/lun_0/disk lun/lun_0/disk
        ln -s {ISCSI_STORES}/{store} lun/lun_0/disk
        for lun in acls/*/lun_0; do ln -s $PWD/lun/lun_0 $lun/disk; done"""
    )
    await_paths(cluster, ["ready", "ready"])


@contextmanager
def two_gateways(cluster: Cluster) -> Iterator[None]:
    """Both iSCSI paths lead to the same blocks, and each has its own reservation state."""
    cluster.guests[-1].sh(SECOND_STORE)
    serve_second_path(cluster, "second")
    yield
    serve_second_path(cluster, "disk")
    cluster.guests[-1].sh(f"rmdir {ISCSI_STORES}/second; losetup --detach-all")


@contextmanager
def standby_port(cluster: Cluster) -> Iterator[None]:
    """The second iSCSI path takes reservation commands, and no reads or writes."""
    cluster.guests[-1].sh(STANDBY)
    await_paths(cluster, ["ghost", "ready"])
    yield
    cluster.guests[-1].sh(f"rmdir {ISCSI_STORES}/disk/alua/standby")
    await_paths(cluster, ["ready", "ready"])


@contextmanager
def slow_discards(cluster: Cluster) -> Iterator[None]:
    """A discard of one MiB, far from the space that a small load uses, takes several leases."""
    disk = cluster.device
    sectors = int(cluster.hosts[0].sh(f"blockdev --getsz {disk}"))
    start = sectors * 3 // 4
    end = start + 2048
    # dm-delay takes a delay for reads, for writes and discards, and for flushes.
    delays = " ".join(f"{disk} {start} {ms}" for ms in (0, DISCARD_DELAY_MS, 0))
    table = f"0 {start} linear {disk} 0\n{start} {end - start} delay {delays}\n"
    table += f"{end} {sectors - end} linear {disk} {end}\n"
    for host in cluster.hosts:
        host.sh("dmsetup create slow", table.encode())
    cluster.use_device("/dev/mapper/slow")
    yield
    cluster.use_device(disk)
    for host in cluster.hosts:
        host.sh("dmsetup remove --retry slow")
