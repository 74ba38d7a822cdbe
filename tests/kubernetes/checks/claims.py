"""The life of a claim, and the ways in which a pod can mount it."""

import api
import pods
from commands import expect, expect_equal, expect_refusal, run, wait
from pods import MOUNT, create_claim, create_class, create_pod, pod_spec, request_claim
from release import Release, delete_mount_pods, trash, trash_entries


def statistic(name: str) -> list[float]:
    return api.kubelet_metric("n1", f"kubelet_volume_stats_{name}", 'claim="both"')


def check(release: Release) -> None:
    release.ensure()
    node = release.cluster.nodes[0]
    create_claim("both", "16Mi")
    directory = pods.directory_of("both")
    one, two = (create_pod(f"on-{name}", pod_spec("both", name)) for name in ("n1", "n2"))
    one.sh("echo one >/data/file")
    two.sh("echo two >>/data/file")
    expect_equal("the shared file", one.sh("cat /data/file"), "one\ntwo")

    fill = "dd if=/dev/zero of=/data/large bs=1M count=24 conv=fsync"
    expect_refusal("quota exceeded", one.sh, fill)
    larger = '{"spec": {"resources": {"requests": {"storage": "64Mi"}}}}'
    run("kubectl", "patch", "pvc", "both", "-p", larger)
    wait("the new size", lambda: one.capacity() == 64 << 20)
    one.sh(fill)
    wait("kubelet's statistics", lambda: 24 << 20 <= sum(statistic("used_bytes")) < 32 << 20)
    expect_equal("kubelet's capacity", statistic("capacity_bytes"), [64 << 20])
    expect_equal("kubelet's inodes", statistic("inodes"), [4096])
    expect_equal("kubelet's health", statistic("health_status_abnormal"), [0])

    check_refusals()
    pods.delete_all()
    [entry] = trash_entries("both")
    trashed = f"{MOUNT}/kubernetes/trash/{entry}"
    node.sh(f"test ! -e {directory}; test -s {trashed}/data/file")
    trash("delete", entry)
    wait("the purge", lambda: not node.sh(f"find {MOUNT}/kubernetes -name large"))


def check_refusals() -> None:
    create_class("misspelt", parameters={"colour": "../red\n"})
    request_claim("misspelt", storageClassName="misspelt")
    request_claim("raw", volumeMode="Block")
    request_claim("huge", "1Pi")
    for claim, reason in {"misspelt": "colour", "raw": "volumeMode", "huge": "bytes"}.items():
        wait(f"an event of the claim {claim}", lambda: reason in api.warnings(claim), 30)
        expect(not pods.is_bound(claim), f"the claim {claim} is bound")


def check_access(release: Release) -> None:
    release.ensure()
    create_class("strict", parameters={"mode": "0750"}, mountOptions=["noexec"])
    create_class("private", parameters={"mode": "0700"})
    create_claim("group", storageClassName="private")
    create_claim("single", storageClassName="strict", accessModes=["ReadWriteOncePod"])
    owner = create_pod("owner", pod_spec("single", "n1"))
    member = create_pod("member", pod_spec("group", "n1", runAsUser=1000, fsGroup=2000))
    found = member.sh("echo text >/data/file; stat -c '%g %a' /data; stat -c %u:%g /data/file")
    expect_equal("fsGroup", found, "2000 2770\n1000:2000")

    stranger = create_pod("stranger", pod_spec("group", "n2", runAsUser=1001, fsGroup=3000))
    reader = create_pod("reader", pod_spec("group", "n1", read_only=True))
    expect_refusal("Permission denied", stranger.sh, "cat /data/file")
    expect_equal("the read-only file", reader.sh("cat /data/file"), "text")
    expect_refusal("Read-only file system", reader.sh, "touch /data/new")

    execute = "cp /bin/busybox /data/true; /data/true"
    member.sh(execute)
    # A container runtime may clear `noexec`, so it is certain only on the node.
    owner.sh("cp /bin/busybox /data/true")
    on_node = f"/var/lib/kubelet/pods/*/volumes/*/{pods.volume_of('single')}/mount/true"
    expect_refusal("Permission denied", release.cluster.nodes[0].sh, on_node)
    expect_equal("the class's mode", owner.sh("stat -c %a /data"), "750")

    second = create_pod("second", pod_spec("single", "n2"))
    wait("the refusal of a second pod", lambda: "ReadWriteOncePod" in api.warnings("second"))
    owner.delete()
    second.sh("cmp /bin/busybox /data/true")
    check_read_only(release)


def check_read_only(release: Release) -> None:
    """Pods that do not ask for `readOnly` themselves."""
    create_claim("set", accessModes=["ReadOnlyMany"])
    directory, writer = pods.directory_of("set"), release.cluster.nodes[1]
    writer.sh(f"mkdir {directory}/sub")
    part = pod_spec("set", "n1")
    part["containers"][0]["volumeMounts"][0] |= {"subPath": "sub", "mountPath": "/data/sub"}
    for pod in create_pod("whole", pod_spec("set", "n1")), create_pod("part", part):
        writer.sh(f"echo {pod.name} >{directory}/sub/file")
        expect_refusal("Read-only file system", pod.sh, "rm /data/sub/file")
        expect_equal("the other node's change", pod.sh("cat /data/sub/file"), pod.name)
    pods.delete_all()
    delete_mount_pods()
    release.wait_ready()
    expect_equal("mounts without the read-only one", len(release.mounts()), 2)
