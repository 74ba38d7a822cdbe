"""The user's pages: each block runs as typed, has its effect, and prints what its page shows."""

import re
import tempfile
from pathlib import Path

from commands import ROOT, expect, expect_equal, run, wait
from disk import DEVICE
from pods import MOUNT, STATE, Pod, create_claim, create_pod, pod_spec, volume_of
from release import Release

BLOCK = re.compile(r"```(sh|console)\n(.*?)```", re.DOTALL)


class Page:
    """A page in docs/kubernetes, and the blocks below each heading that have not run yet."""

    def __init__(self, name: str, release: Release) -> None:
        self.path = f"kubernetes/{name}"
        sections = (ROOT / "docs" / self.path).read_text().split("\n## ")
        self.blocks = {it.split("\n")[0]: BLOCK.findall(it) for it in sections}
        # The shell functions that its blocks use.
        self.functions = ""
        image, new_image = release.images
        self.env = ["env", f"DISK={DEVICE}", f"IMAGE={image}", f"NEW_IMAGE={new_image}"]
        self.directory = Path(tempfile.mkdtemp(dir=release.cluster.state))
        (self.directory / "hosted").symlink_to(ROOT / "hosted")

    def follow(self, heading: str, count: int = 1) -> None:
        """Runs the next blocks below this heading."""
        for _ in range(count):
            language, block = self.blocks[heading].pop(0)
            if language == "sh":
                script = self.functions + block
                run(*self.env, "bash", "-euo", "pipefail", "-c", script, cwd=self.directory)
            else:
                run("python3", "-B", ROOT / "tests/scripts/sessions.py", self.path, stdin=block)

    def expect_followed(self) -> None:
        """All its blocks have run."""
        left = [heading for heading, blocks in self.blocks.items() if blocks]
        expect_equal(f"sections of {self.path} that did not run", left, [])


def check_clone_and_adoption(release: Release) -> None:
    """Clones the claim `data`, and gets the clone back after its objects are gone."""
    snapshots = Page("snapshots.md", release)
    snapshots.follow("Turn them on")
    release.wait_ready()
    snapshots.follow("Clone a claim", 2)

    volume = f"pv/{volume_of('copy')}"
    run("kubectl", "patch", volume, "-p", '{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}')
    run("kubectl", "delete", "pvc/copy", volume)
    claims = Page("claims.md", release)
    [(_, claims.functions)] = claims.blocks.pop("# Kubernetes claims")
    claims.follow("Retained claims", 2)
    create_claim("copy", "2Gi")
    reader = create_pod("adopter", pod_spec("copy", "n2"))
    expect_equal("the adopted clone's file", reader.sh("cat /data/greeting"), "hello")
    reader.delete()
    run("kubectl", "delete", "pvc/copy", f"pv/{volume_of('copy')}")

    # These sections need the CRDs of VolumeSnapshots, and a volume from an earlier release.
    del snapshots.blocks["Space"], claims.blocks["Attributes and hard links"]
    snapshots.expect_followed()
    claims.expect_followed()


def check(release: Release) -> None:
    release.discard()
    page, node, first = Page("README.md", release), release.cluster.nodes[0], Pod("first")
    follow, (_, new_image) = page.follow, release.images

    follow("Install", 2)
    follow("The first claim", 2)
    expect_equal("the claim's size", first.capacity(), 1 << 30)
    follow("Grow a claim")
    wait("the new size", lambda: first.capacity() == 2 << 30, 20)
    follow("Restore a deleted claim", 3)
    expect_equal("the restored file", first.sh("cat /data/greeting"), "hello")
    expect_equal("the restored size", first.capacity(), 2 << 30)

    node.sh(f"mkdir {MOUNT}/datasets; echo static >{MOUNT}/datasets/file")
    follow("Use an existing directory")
    reader = create_pod("reader", pod_spec("datasets", "n2", fsGroup=2000))
    expect_equal("file and group", reader.sh("cat /data/file; stat -c %g /data"), "static\n0")
    reader.delete()

    follow("Upgrade")
    release.wait_running(new_image)
    expect_equal("the file after the upgrade", first.sh("cat /data/greeting"), "hello")

    first.delete()
    follow("Take the volume offline")
    node.sh(f"{STATE}/bin/outrider tune -L tuned {DEVICE}")
    follow("Take the volume offline")
    create_pod("first", pod_spec("data", None))
    expect_equal("the file after tune", first.sh("cat /data/greeting"), "hello")

    check_clone_and_adoption(release)

    follow("Uninstall")
    expect(not release.is_installed(), "the release remains")
    page.expect_followed()
    # The volume has features that earlier releases refuse.
    release.discard()
