"""The user's page: each `sh` block runs as typed, and must have its effect."""

import re
import tempfile
from pathlib import Path

from commands import ROOT, expect, expect_equal, run, wait
from disk import DEVICE
from pods import MOUNT, STATE, Pod, create_pod, pod_spec
from release import Release


def read_blocks() -> dict[str, list[str]]:
    """The blocks below each heading."""
    sections = (ROOT / "docs/kubernetes/README.md").read_text().split("\n## ")
    return {it.split("\n")[0]: re.findall(r"```sh\n(.*?)```", it, re.DOTALL) for it in sections}


def check(release: Release) -> None:
    release.discard()
    blocks, node, first = read_blocks(), release.cluster.nodes[0], Pod("first")
    image, new_image = release.images
    directory = Path(tempfile.mkdtemp(dir=release.cluster.state))
    (directory / "hosted").symlink_to(ROOT / "hosted")

    def follow(heading: str) -> None:
        env = ["env", f"DISK={DEVICE}", f"IMAGE={image}", f"NEW_IMAGE={new_image}"]
        run(*env, "bash", "-euo", "pipefail", "-c", blocks[heading].pop(0), cwd=directory)

    follow("Install")
    follow("The first claim")
    expect_equal("the claim's size", first.capacity(), 1 << 30)
    follow("Grow a claim")
    wait("the new size", lambda: first.capacity() == 2 << 30, 20)
    follow("Restore a deleted claim")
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

    follow("Uninstall")
    expect(not release.is_installed(), "the release remains")
    expect_equal("sections that were not followed", [it for it in blocks if blocks[it]], [])
    release.uninstall()
