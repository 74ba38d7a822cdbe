"""The images that the nodes import: the driver's, one to upgrade to, and one for test pods."""

import hashlib
import json
import re
import shutil
from pathlib import Path
from typing import Any

from commands import HERE, ROOT, run

BUSYBOX = "busybox:stable"
NEXT = "localhost/outrider:next"


def unpack(archive: Path, root: Path) -> tuple[str, dict[str, Any]]:
    """Extracts the files of an OCI archive. Returns the image's name and configuration."""
    layout = root.with_suffix(".layout")
    for directory in layout, root:
        directory.mkdir()
    run("tar", "-xf", archive, "-C", layout)

    def blob(descriptor: dict[str, str]) -> Path:
        return layout / "blobs" / descriptor["digest"].replace(":", "/")

    [entry] = json.loads((layout / "index.json").read_text())["manifests"]
    manifest = json.loads(blob(entry).read_text())
    run("tar", "-xf", blob(manifest["layers"][0]), "-C", root)
    config = json.loads(blob(manifest["config"]).read_text())
    return entry["annotations"]["io.containerd.image.name"], config


def add_old(archive: Path, commit: str, state: Path) -> tuple[str, Path]:
    """Adds the image of a release. Returns its name, and a directory with its files and `chart`."""
    tag = re.sub(r"\W", "-", f"old-{commit}")
    name, root, chart = f"localhost/outrider:{tag}", state / tag, state / "chart.tar"
    pack(root, name, unpack(archive, root)[1])
    git = ["git", "-c", f"safe.directory={ROOT}", "archive", f"--output={chart}"]
    run(*git, f"{commit}:hosted/csi", "chart", cwd=ROOT)
    run("tar", "-xf", chart, "-C", root)
    return name, root


def build(archive: Path, state: Path) -> dict[str, Path]:
    """Fills `state/images`. Returns the driver's two images, each with its `outrider`."""
    first, second = state / "first", state / "next"
    (state / "images").mkdir()
    shutil.copy(archive, state / "images")
    name, config = unpack(archive, first)
    shutil.copytree(first, second)
    with open(second / "usr/bin/outrider", "ab") as program:
        program.write(b"the next version")
    pack(second, NEXT, config)
    stage_busybox(state / "busybox")
    idle = ["sh", "-c", "trap exit TERM; sleep 1000d & wait"]
    process = {"Entrypoint": idle, "Env": ["PATH=/bin:/usr/bin:/outrider"]}
    pack(state / "busybox", BUSYBOX, config | {"config": process})
    return {name: first / "usr/bin/outrider", NEXT: second / "usr/bin/outrider"}


def stage_busybox(root: Path) -> None:
    """Busybox, the workloads, and what the programs of a mounted /usr need."""
    shutil.copytree(HERE / "workloads", root / "workloads")
    for name in "bin", "etc":
        (root / name).mkdir()
    shutil.copy(run("which", "busybox"), root / "bin")
    for applet in set(run("busybox", "--list").split()) - {"busybox"}:
        (root / "bin" / applet).symlink_to("busybox")
    for name in "lib", "lib64":
        (root / name).symlink_to(f"usr/{name}")
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n")


def pack(root: Path, name: str, config: dict[str, Any]) -> None:
    """Writes Docker's format, in which containerd expands a short name as kubelet does."""
    parts = root.with_suffix(".parts")
    parts.mkdir()
    run("tar", "-cf", parts / "layer.tar", "-C", root, ".")
    digest = hashlib.sha256((parts / "layer.tar").read_bytes()).hexdigest()
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{digest}"]}
    (parts / "config.json").write_text(json.dumps(config | {"rootfs": rootfs}))
    manifest = {"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}
    (parts / "manifest.json").write_text(json.dumps([manifest]))
    run("tar", "-cf", root.parent / f"images/{root.name}.tar", "-C", parts, ".")
