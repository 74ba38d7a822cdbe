"""Image files of Outrider and of ext4 for repair.py: mounting, finding metadata, repairing.

The program is $OUTRIDER, or `outrider`. $FAULTY is the test program that injects read errors. All
resources are released when a `with` block ends.
"""

import contextlib
import json
import os
import random
import signal
import struct
import subprocess
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, Callable, Iterator, NamedTuple, Optional

from hosts import OUTRIDER, Host, Volume, run, send

BLOCK = 4096
SUPER_BLKNO, QUORUM_BLKNO = 16, 32
ROOT_INODE_KEY = struct.pack(">BQB17x", 3, 1, 1)
TREES = ("free_by_block", "free_by_length", "manifest", "freed", "quarantine")
CLIENT_TREES = ("clients", "loans", "open_seqs")
# The exit codes of fsck(8) after which a volume is usable.
USABLE = (0, 1, 2, 3)


class Report(NamedTuple):
    """What a repair says that it has lost: paths, and directories that may lack entries."""

    paths: frozenset[str] = frozenset()
    directories: tuple[str, ...] = ()
    is_open_ended: bool = False


class RepairFailed(Exception):
    """The repair did not leave a clean volume."""


def copy(source: Path, target: Path) -> Path:
    run("cp", "--sparse=always", source, target)
    return target


def read_block(image: Path, blkno: int) -> bytes:
    with image.open("rb") as file:
        return os.pread(file.fileno(), BLOCK, blkno * BLOCK)


def corrupt(image: Path, blknos: list[int], rng: random.Random) -> None:
    """Overwrites the blocks with noise."""
    with image.open("r+b") as file:
        for blkno in blknos:
            os.pwrite(file.fileno(), rng.randbytes(BLOCK), blkno * BLOCK)


def attempt(words: list[str], image: Path, fault: Optional[str]) -> "CompletedProcess[str]":
    """Runs a command on the image, through a device with this fault if there is one."""
    faulty = os.environ.get("FAULTY", "faulty")
    command = [faulty, str(image), fault, *words] if fault else [*words, str(image)]
    return subprocess.run(command, capture_output=True, text=True, errors="replace")


@contextlib.contextmanager
def loop_device(image: Path) -> Iterator[Path]:
    device = Path(run("losetup", "--find", "--show", image))
    try:
        yield device
    finally:
        run("losetup", "--detach", device)


class Outrider:
    """Volumes with or without redundancy."""

    REPAIR = [OUTRIDER, "repair", "--json", "--no-undo"]

    def __init__(self, home: Path, is_redundant: bool) -> None:
        self.home, self.is_redundant = home, is_redundant
        self.pids: list[int] = []

    def mkfs(self, image: Path, mib: int) -> None:
        features = [] if self.is_redundant else ["--no-redundancy"]
        with Volume(image) as volume:
            Host(volume, 0)
            volume.request("mkfs", OUTRIDER, "-s", f"{mib}M", *features)

    @contextlib.contextmanager
    def node(self, image: Path, slot: Optional[int], *options: str) -> Iterator[Path]:
        with Volume(image) as volume:
            host = Host(volume, slot, *options)
            try:
                host.start()
            except RuntimeError as error:
                raise RepairFailed(host.log.read_text().splitlines()[-1]) from error
            volume.callback(host.end, signal.SIGTERM)
            volume.callback(setattr, self, "pids", self.pids)
            self.pids = self.pids + host.pids()
            yield host.at

    def client(self, image: Path, options: str = "nowatchdog") -> Any:
        return self.node(image, None, "-o", options)

    @contextlib.contextmanager
    def writable(self, image: Path) -> Iterator[Path]:
        with self.node(image, 0, "--no-watchdog"), self.client(image) as at:
            yield at

    def readable(self, image: Path) -> Any:
        return self.client(image, "snapshot")

    def crash(self, image: Path, crashed: Path, work: Callable[[Path, Callable], None]) -> None:
        """Leaves in `crashed` the volume after `work` and a crash, with syncs in a journal."""

        def kill() -> None:
            send(self.pids, signal.SIGSTOP)
            send(self.pids, signal.SIGKILL)

        for _ in range(10):
            with self.writable(copy(image, crashed)) as at:
                work(at, kill)
            if self.journal_block(crashed):
                return
        raise RuntimeError("every transaction was committed before the crash")

    def show(self, image: Path, section: str) -> Any:
        return json.loads(run(OUTRIDER, "print", "--json", image, section))[section]

    def root(self, image: Path) -> Any:
        return next(root for root in self.show(image, "roots") if root.get("newest"))

    def nodes(self, image: Path, blkno: int) -> list[int]:
        """The nodes of a tree, from the top down."""
        block, found = read_block(image, blkno), [blkno]
        level, count = struct.unpack_from("<BH", block, 33)
        for offset in struct.unpack_from(f"<{count}H", block, 48) if level else []:
            [child] = struct.unpack_from("<Q", block, offset + 4 + block[offset])
            found += self.nodes(image, child)
        return found

    def journal_block(self, image: Path) -> Optional[int]:
        """The first block of the newest run in a journal."""
        entries = [entry for each in self.show(image, "journals") for entry in each["unreplayed"]]
        return entries[-1]["runs"][-1]["blkno"] if entries else None

    def targets(self, image: Path) -> dict[str, list[int]]:
        """The blocks of each kind in a volume that was shut down cleanly."""
        root, runs = self.root(image), self.show(image, "manifest")
        runs.sort(key=lambda each: (each["level"], -each["order"]))
        found: dict[str, list[int]] = {"item": [], "index": [], "filter": [], "parity": []}
        for each in runs:
            start = each["blkno"]
            for kind in "item", "index", "filter", "parity":
                end = start + each.get(f"{kind}_blocks", 0)
                found[kind] += range(start, end)
                start = end
        trees = {name: self.nodes(image, top["blkno"]) for name, top in root["trees"].items()}
        nodes = [blkno for tree in trees.values() for blkno in tree]
        mirrors = [blkno + 1 for blkno in nodes if self.is_redundant]
        fixed = [SUPER_BLKNO, image.stat().st_size // BLOCK - 1, QUORUM_BLKNO, root["blkno"]]
        found["metadata"] = sum(found.values(), fixed + nodes + mirrors)
        found.update({name: tree[:1] for name, tree in trees.items()})
        found["manifest leaf"] = trees["manifest"][1:]
        holds_root = (at for at in found["item"] if ROOT_INODE_KEY in read_block(image, at))
        found["root inode"] = [next(holds_root)]
        return found | {"super": [SUPER_BLKNO], "root": [root["blkno"]]}

    def crash_targets(self, image: Path) -> dict[str, list[int]]:
        found = {name: [top["blkno"]] for name, top in self.root(image)["trees"].items()}
        return found | {"journal": [self.journal_block(image)]}

    def repair(self, image: Path, fault: Optional[str] = None) -> Report:
        consent = ["--accept-unreadable"] if fault and fault.startswith("unreadable") else []
        done = attempt(self.REPAIR + consent, image, fault)
        if done.returncode not in USABLE:
            raise RepairFailed(f"exit code {done.returncode}: {done.stderr.strip()}")
        checked = subprocess.run([OUTRIDER, "check", image], capture_output=True, text=True)
        if checked.returncode != 0:
            raise RepairFailed(f"check after repair: {checked.stdout[:400]}{checked.stderr}")
        report = json.loads(done.stdout)
        files = [file for file in report["files"] if file["outcome"] != "corrected"]
        gaps = [gap["path"] for gap in report["gaps"] if gap["kind"] == "entries"]
        gaps += [path for file in files if file["type"] == "directory" for path in file["paths"]]
        return Report(
            frozenset(path for file in files for path in file["paths"]),
            tuple(path.rstrip("/") + "/" for path in gaps),
            any(note["may_lose_data"] for note in report["notes"]),
        )


class Ext4:
    """ext4 with the defaults of mkfs.ext4 for 4 KiB blocks."""

    REPAIR = ["e2fsck", "-fy"]

    def __init__(self, home: Path) -> None:
        self.home = home

    def mkfs(self, image: Path, mib: int) -> None:
        eager = "lazy_itable_init=0,lazy_journal_init=0"
        run("mkfs.ext4", "-q", "-T", "default", "-b", BLOCK, "-E", eager, image, f"{mib}M")

    @contextlib.contextmanager
    def writable(self, image: Path, options: str = "loop") -> Iterator[Path]:
        at = self.home / "mnt"
        at.mkdir(exist_ok=True)
        run("mount", "-t", "ext4", "-o", options, image, at)
        try:
            yield at
        finally:
            run("umount", at)

    def readable(self, image: Path) -> Any:
        return self.writable(image, "loop,ro")

    def crash(self, image: Path, crashed: Path, work: Callable[[Path, Callable], None]) -> None:
        running = copy(image, self.home / "running")
        with self.writable(running) as at:
            work(at, lambda: copy(running, crashed))
        running.unlink()

    def blocks(self, image: Path, inode: int) -> list[int]:
        return [int(word) for word in run("debugfs", "-R", f"blocks <{inode}>", image).split()]

    def targets(self, image: Path) -> dict[str, list[int]]:
        """Metadata are the blocks that e2image copies, except zeros, the journal and reserves."""
        raw = self.home / "raw"
        run("e2image", "-r", image, raw)
        with raw.open("rb") as file:
            blocks = enumerate(iter(lambda: file.read(BLOCK), b""))
            used = {blkno for blkno, block in blocks if block != bytes(BLOCK)}
        raw.unlink()
        used -= {*self.blocks(image, 7), *self.blocks(image, 8)}
        groups = [line.split(":") for line in run("dumpe2fs", "-g", image).splitlines()[1:]]
        tables = [int(group[6]) for group in groups]
        table_blocks = tables[1] - tables[0]
        inodes = [at for start in tables for at in range(start, start + table_blocks)]
        return {
            "super": [0],
            "free_by_block": [int(groups[0][4])],
            "root inode": tables[:1],
            "item": [at for at in inodes[1:] if at in used],
            "metadata": sorted(used),
        }

    def crash_targets(self, image: Path) -> dict[str, list[int]]:
        """A block of the journal's first transaction."""
        journal = self.blocks(image, 8)
        [start] = struct.unpack_from(">I", read_block(image, journal[0]), 28)
        return {"journal": [journal[start + 1]]}

    def repair(self, image: Path, fault: Optional[str] = None) -> Report:
        """Runs e2fsck until it finds nothing, if necessary from the first backup super block. Only
        the first run meets the fault."""
        if fault:
            attempt(self.REPAIR, image, fault)
        options: list[str] = []
        for _ in range(5):
            done = attempt(self.REPAIR + options, image, None)
            if done.returncode == 0:
                return Report()
            options = [] if done.returncode in USABLE else ["-B", str(BLOCK), "-b", "32768"]
        raise RepairFailed(f"e2fsck: exit code {done.returncode}")
