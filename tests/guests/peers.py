"""The file systems of the comparison. Each in turn is made on the shared disk and mounted.

All have their default settings, except that OCFS2 and GFS2 keep no access times, like Outrider, and
that GFS2 has no fence device.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from hosts import MOUNT, Cluster, each

O2CB = """o2cb add-cluster guests
for n in 1 2; do o2cb add-node --ip 10.77.0.$n guests host$n; done
printf 'O2CB_ENABLED=true\\nO2CB_BOOTCLUSTER=guests\\n' >> /etc/default/o2cb
"""
COROSYNC = """cat > /etc/corosync/corosync.conf <<END
totem {
    version: 2
    cluster_name: guests
}
quorum {
    provider: corosync_votequorum
    two_node: 1
}
nodelist {
$(for n in 1 2; do printf 'node {\\nnodeid: %s\\nring0_addr: 10.77.0.%s\\n}\\n' $n $n; done)
}
END
mkdir -p /etc/dlm; printf 'enable_fencing=0\\nenable_startup_fencing=0\\n' > /etc/dlm/dlm.conf
modprobe dlm; udevadm settle
"""


def everywhere(cluster: Cluster, script: str) -> None:
    """Runs a script on all hosts at once."""
    each(lambda host: host.sh(script), cluster.hosts)


@contextmanager
def outrider(cluster: Cluster) -> Iterator[None]:
    """Outrider, with a server on each host."""
    cluster.hosts[0].sh(f"wipefs -qa {cluster.device}")
    cluster.create_volume()
    yield
    cluster.stop_volume()


@contextmanager
def in_kernel(cluster: Cluster, kind: str, services: str, mkfs: str) -> Iterator[None]:
    """A file system of the kernel, whose services are configured."""
    everywhere(cluster, f"systemctl start {services}; blockdev --flushbufs {cluster.device}")
    cluster.hosts[0].sh(f"wipefs -qa {cluster.device}; mkfs.{kind} -q {mkfs} {cluster.device}")
    for host in cluster.hosts:
        host.sh(f"mount -t {kind} -o noatime {cluster.device} {MOUNT}")
    yield
    everywhere(cluster, f"umount {MOUNT}")
    everywhere(cluster, f"systemctl stop {services}")


def ocfs2(cluster: Cluster) -> AbstractContextManager[None]:
    """OCFS2, with its own cluster stack."""
    everywhere(cluster, O2CB)
    return in_kernel(cluster, "ocfs2", "o2cb", "-F -b 4K -C 4K -N 2 -J size=128M")


def gfs2(cluster: Cluster) -> AbstractContextManager[None]:
    """GFS2, with Corosync and the DLM."""
    everywhere(cluster, COROSYNC)
    return in_kernel(cluster, "gfs2", "corosync dlm", "-OK -p lock_dlm -t guests:data -j 2 -J 128")


SYSTEMS: dict[str, Callable[[Cluster], AbstractContextManager[None]]] = {
    "Outrider": outrider,
    "OCFS2": ocfs2,
    "GFS2": gfs2,
}
