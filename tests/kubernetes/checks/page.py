"""The user's page: each block runs as typed, has its effect, and prints what the page shows."""

import re
import tempfile
from pathlib import Path

from commands import ROOT, expect, expect_equal, run, wait
from disk import DEVICE
from pods import MOUNT, STATE, Pod, create_pod, pod_spec
from release import Release

PAGE = "kubernetes/README.md"
BLOCK = re.compile(r"```(sh|console)\n(.*?)```", re.DOTALL)


def read_blocks() -> dict[str, list[tuple[str, str]]]:
    """The blocks below each heading, each after its language."""
    sections = (ROOT / "docs" / PAGE).read_text().split("\n## ")
    return {it.split("\n")[0]: BLOCK.findall(it) for it in sections}


def check(release: Release) -> None:
    release.discard()
    blocks, node, first = read_blocks(), release.cluster.nodes[0], Pod("first")
    image, new_image = release.images
    directory = Path(tempfile.mkdtemp(dir=release.cluster.state))
    (directory / "hosted").symlink_to(ROOT / "hosted")

    def follow(heading: str, count: int = 1) -> None:
        env = ["env", f"DISK={DEVICE}", f"IMAGE={image}", f"NEW_IMAGE={new_image}"]
        for _ in range(count):
            language, block = blocks[heading].pop(0)
            if language == "sh":
                run(*env, "bash", "-euo", "pipefail", "-c", block, cwd=directory)
            else:
                run("python3", "-B", ROOT / "tests/scripts/sessions.py", PAGE, stdin=block)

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

    follow("Uninstall")
    expect(not release.is_installed(), "the release remains")
    expect_equal("sections that were not followed", [it for it in blocks if blocks[it]], [])
    release.uninstall()
