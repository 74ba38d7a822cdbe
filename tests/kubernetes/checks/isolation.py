"""A pod that runs as root, with a container's default capabilities, stays within its claim."""

from commands import expect_equal, expect_refusal
from pods import STATE, create_claim, create_pod, directory_of, pod_spec
from release import Release


def check(release: Release) -> None:
    release.ensure()
    node = release.cluster.nodes[0]
    create_claim("tenant", "16Mi")
    create_claim("neighbour")
    inode = node.sh(f"cd {directory_of('neighbour')}; touch secret; sync .; stat -c %i secret")
    pod = create_pod("tenant", pod_spec("tenant", node.name))
    expect_equal("the pod's user", pod.sh("id -u; touch /data/file; mkdir /data/dir"), "0")
    expect_equal("the parent of /data", pod.sh("ls /data/.."), pod.sh("ls /"))

    # Each command, and a part of its refusal.
    privileged = {
        "outrider walk-inodes meta_seq 0 -1 .": "root",
        f"outrider ino-path {inode} .": "root",
        "outrider changes .": "root",
        "outrider search-xattrs scoutfs.srch.tag": "root",
        "outrider quota list .": "root",
        "outrider quota set . --bytes 1G": "root",
        "outrider quota clear .": "root",
        "chattr -p 0 file": "not permitted",
        "chattr -p 0 dir": "not permitted",
    }
    for command, reason in privileged.items():
        expect_refusal(reason, pod.sh, f"cd /data; {command}")
    for path in "file", "dir/file":
        expect_refusal("quota exceeded", pod.sh, f"dd if=/dev/zero of=/data/{path} bs=1M count=24")
        pod.sh(f": >/data/{path}")
    expect_refusal("quota exceeded", pod.sh, "cd /data/dir; touch $(seq 1100)")
    pod.sh("rm /data/dir/*; mknod /data/null c 1 3")
    # runc clears `nodev`. In a container, the device cgroup decides, which this cluster lacks.
    expect_refusal("Permission denied", node.sh, "cat /var/lib/kubelet/pods/*/volumes/*/*/m*/null")

    # Root on the node may run them all, so only the pod's privileges explain the refusals.
    for command in privileged:
        node.sh(f"PATH={STATE}/bin:$PATH; cd {directory_of('tenant')}; {command}")
