"""What corrupt metadata costs after a repair, beside ext4; what repair and redundancy cost.

    cargo xtask bench repair [PART...] [OPTIONS] [--program PATH]
    OUTRIDER=PROGRAM FAULTY=PROGRAM python3 -B tests/scripts/repair.py [PART...] [OPTIONS]

losses  Builds one tree with deletions, replacements and renames on each file system. For each kind
        of block, overwrites a copy with noise, repairs it, and reads every file back. In some rows
        those blocks are unreadable too, or the volume is intact and reads fail for a time. A file
        is lost unless it is under its path with its content, and gone if that is not in lost+found
        either. It is wrong if it is outside lost+found with other content, or was deleted. Lost and
        wrong files are unreported unless repair names them, or their directory for lost ones.
scale   Time and peak memory of check and of repair, with one corrupt item block.
writes  Blocks written and flushes, as the kernel counts them, with and without redundancy. The
        files are empty, so all blocks are metadata.

Needs root. Exits with 1 if a repair fails, or does not report a wrong file.
"""

import argparse
import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Callable, NamedTuple, Optional, Union

from hosts import OUTRIDER
from repair_volumes import CLIENT_TREES, TREES, Ext4, Outrider, RepairFailed, Report
from repair_volumes import attempt, copy, corrupt, loop_device

PARTS = ("losses", "scale", "writes")
SYSTEMS = ("without redundancy", "with redundancy", "ext4")
FILES_PER_DIRECTORY = 100
SYNCED_FILES = 10
OUTAGE, FLAKY = 200, 10
# Fields of /sys/block/*/stat.
SECTORS_WRITTEN, FLUSHES = 6, 15

System = Union[Outrider, Ext4]
Tree = dict[str, bytes]


class Row(NamedTuple):
    """A kind of corruption: `blocks` random blocks of the kind `target`, and a kind of error."""

    title: str
    target: str
    blocks: int = 1
    is_sampled: bool = False
    after_crash: bool = False
    errors: Optional[str] = None


ROWS = [
    Row("super block", "super"),
    *(Row(f"top node of `{tree}`", tree) for tree in TREES),
    Row("leaf of `manifest`", "manifest leaf"),
    Row("index block", "index"),
    Row("filter block", "filter"),
    Row("first MiB", "first MiB", blocks=256),
    Row("newest root", "root"),
    Row("journal block, after a crash", "journal", after_crash=True),
    *(Row(f"`{tree}`, after a crash", tree, after_crash=True) for tree in CLIENT_TREES),
    Row("block of the root inode", "root inode"),
    Row("item block; ext4: inode block", "item", is_sampled=True),
    Row("ten random metadata blocks", "metadata", blocks=10, is_sampled=True),
    Row("unreadable: super block", "super", errors="unreadable"),
    Row("unreadable: item block; ext4: inode block", "item", is_sampled=True, errors="unreadable"),
    Row("unreadable: ten metadata blocks", "metadata", 10, is_sampled=True, errors="unreadable"),
    Row(f"intact: {OUTAGE} requests fail in a row", "super", 0, is_sampled=True, errors="outage"),
    Row(f"intact: one read in {FLAKY} fails", "super", 0, is_sampled=True, errors="flaky"),
]


class Loss(NamedTuple):
    lost: int
    gone: int
    lost_unreported: int
    wrong_unreported: int


def make_system(name: str, home: Path) -> System:
    home.mkdir()
    return Ext4(home) if name == "ext4" else Outrider(home, name == "with redundancy")


def directory(number: int) -> str:
    leaf = number // FILES_PER_DIRECTORY
    return f"/d{leaf // 20}/d{leaf}"


def put(at: Path, path: str, content: bytes, is_synced: bool = False) -> None:
    file = os.open(f"{at}{path}", os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o644)
    if content:
        os.write(file, content)
    if is_synced:
        os.fsync(file)
    os.close(file)


def create(at: Path, count: int, content: Callable[[str], bytes]) -> None:
    for number in range(count):
        if number % FILES_PER_DIRECTORY == 0:
            os.makedirs(f"{at}{directory(number)}")
        path = f"{directory(number)}/file{number}"
        put(at, path, content(path))


def build(system: System, image: Path, files: int) -> Tree:
    """Leaves `files` files. In a second mount a tenth as many are deleted, and a tenth changed."""
    tree, rng, extra = {}, random.Random(0), files // 10
    system.mkfs(image, max(512, files // 40))
    with system.writable(image) as at:
        create(at, files + extra, lambda path: tree.setdefault(path, f"first {path}".encode()))
    with system.writable(image) as at:
        changed = rng.sample(sorted(tree), 2 * extra)
        for path in changed[:extra]:
            os.unlink(f"{at}{path}")
            del tree[path]
        for path in changed[extra::2]:
            tree[path] = f"second {path}".encode()
            put(at, f"{path}.new", tree[path])
            os.rename(f"{at}{path}.new", f"{at}{path}")
        for number, path in enumerate(changed[extra + 1 :: 2]):
            new = f"{directory(rng.randrange(files))}/moved{number}"
            os.rename(f"{at}{path}", f"{at}{new}")
            tree[new] = tree.pop(path)
    return tree


def crash(system: System, image: Path, crashed: Path) -> Tree:
    """Returns the files that were synced just before the crash."""
    synced = {f"/d0/synced{number}": b"synced %d" % number for number in range(SYNCED_FILES)}

    def work(at: Path, stop: Callable[[], None]) -> None:
        for path, content in synced.items():
            put(at, path, content, is_synced=True)
        stop()

    system.crash(image, crashed, work)
    return synced


def read_tree(at: Path) -> dict[str, Optional[bytes]]:
    """All files, with None for those that cannot be read."""
    found: dict[str, Optional[bytes]] = {}
    for folder, _, names in os.walk(at):
        for name in names:
            path = f"{folder}/{name}".removeprefix(str(at))
            found[path] = None
            with contextlib.suppress(OSError), open(f"{folder}/{name}", "rb", 0) as file:
                found[path] = file.read(4096)
    return found


def compare(tree: Tree, found: dict[str, Optional[bytes]], report: Report) -> Loss:
    lost = [path for path, content in tree.items() if found.get(path) != content]
    wrong = [path for path, content in found.items() if content not in (None, tree.get(path))]
    wrong = [path for path in wrong if not path.startswith("/lost+found/")]
    gone = set(tree.values()) - set(found.values())
    silent = [path for path in lost if path not in report.paths and not report.is_open_ended]
    silent = [path for path in silent if not path.startswith(report.directories)]
    return Loss(len(lost), len(gone), len(silent), len(set(wrong) - report.paths))


def went_wrong(result: Union[Loss, str]) -> bool:
    return isinstance(result, str) or result.lost_unreported + result.wrong_unreported > 0


def fault(row: Row, blknos: list[int], requests: int, rng: random.Random) -> Optional[str]:
    """The row's read errors. An outage begins within `requests`."""
    if row.errors is None:
        return None
    numbers = {
        "unreadable": blknos,
        "outage": [rng.randrange(requests), OUTAGE],
        "flaky": [FLAKY, rng.getrandbits(32)],
    }
    return f"{row.errors}=" + ",".join(map(str, numbers[row.errors]))


def measure_losses(name: str, home: Path, options: argparse.Namespace) -> dict[str, list]:
    """For each row that applies to the file system, a Loss or an error of each sample."""
    system = make_system(name, home)
    image, crashed, trial = home / "image", home / "crashed", home / "trial"
    tree = build(system, image, options.files)
    at_rest = image, tree, system.targets(image) | {"first MiB": list(range(256))}
    after_crash = crashed, tree | crash(system, image, crashed), system.crash_targets(crashed)
    requests = int(attempt(system.REPAIR, copy(image, trial), "outage=0,0").stderr.split()[-1])
    results: dict[str, list] = {}
    for row in (row for row in ROWS if options.rows in row.title):
        source, expected, targets = after_crash if row.after_crash else at_rest
        samples = options.samples if row.is_sampled else 1
        for sample in range(samples if targets.get(row.target) else 0):
            rng = random.Random(f"{options.seed} {row.title} {sample}")
            blknos = rng.sample(targets[row.target], row.blocks)
            corrupt(copy(source, trial), blknos, rng)
            result: Union[Loss, str]
            try:
                report = system.repair(trial, fault(row, blknos, requests, rng))
                with system.readable(trial) as at:
                    result = compare(expected, read_tree(at), report)
            except RepairFailed as failure:
                result = str(failure)
            if options.keep and name != "ext4" and went_wrong(result):
                kept = f"{name} {row.target} {sample}".replace(" ", "-")
                corrupt(copy(source, options.keep / kept), blknos, rng)
            results.setdefault(row.title, []).append(result)
    return results


def cell(results: list) -> str:
    def count(result: Union[Loss, str]) -> str:
        if isinstance(result, str):
            return "failed"
        return f"{result.lost}" + f" ({result.gone})" * (result.gone != result.lost)

    return ", ".join(map(count, results)) or "-"


def losses(home: Path, options: argparse.Namespace) -> bool:
    with ProcessPoolExecutor(len(SYSTEMS)) as pool:
        homes = [home / f"losses{at}" for at in range(len(SYSTEMS))]
        columns = list(pool.map(measure_losses, SYSTEMS, homes, [options] * len(SYSTEMS)))
    print(f"Files lost of {options.files}, after repair; in parentheses, those that are gone:\n")
    print("| corrupt |", " | ".join(SYSTEMS), "|\n|---|---|---|---|")
    for title in (row.title for row in ROWS if any(row.title in each for each in columns)):
        print(f"| {title} |", " | ".join(cell(each.get(title, [])) for each in columns), "|")
    print()
    is_right = True
    for name, column in zip(SYSTEMS, columns):
        results = [(title, result) for title, samples in column.items() for result in samples]
        counted = [result for _, result in results if isinstance(result, Loss)]
        wrong = sum(result.wrong_unreported for result in counted)
        silent = "" if name == "ext4" else f", {sum(each.lost_unreported for each in counted)} lost"
        print(f"{name}: unreported in {len(counted)} repairs: {wrong} wrong files{silent}")
        for title, result in results:
            if isinstance(result, str) or (name != "ext4" and went_wrong(result)):
                print(f"  {title}: {result}")
        is_right &= name == "ext4" or (wrong == 0 and len(counted) == len(results))
    return is_right


def timed(command: str, image: Path, status: int) -> tuple[float, float]:
    """The seconds and the peak resident MiB of a command that must exit with `status`."""
    began = time.monotonic()
    words = ["time", "--format=%M", OUTRIDER, command, str(image)]
    done = subprocess.run(words, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    if done.returncode != status:
        raise RuntimeError(f"{command}: exit code {done.returncode}: {done.stderr}")
    return time.monotonic() - began, int(done.stderr.split()[-1]) / 1024


def scale(home: Path, options: argparse.Namespace) -> bool:
    print("| files | volume | `check` | `repair` | ratio of times |\n|---|---|---|---|---|")
    for files in options.scale:
        for at, name in enumerate(SYSTEMS[:2]):
            system = make_system(name, home / f"scale{files}-{at}")
            image, rng = system.home / "image", random.Random(options.seed)
            system.mkfs(image, max(512, max(options.scale) // 200))
            with system.writable(image) as mount:
                create(mount, files, lambda _: b"")
            check = timed("check", image, 0)
            corrupt(image, [rng.choice(system.targets(image)["item"])], rng)
            repair = timed("repair", image, 1)
            timed("check", image, 0)
            image.unlink()
            cells = (f"{seconds:.2f} s, {mib:.0f} MiB" for seconds, mib in (check, repair))
            print(f"| {files} | {name} |", " | ".join(cells), f"| {repair[0] / check[0]:.1f} |")
    return True


def count_writes(system: Outrider, work: Callable[[Path, Path], None]) -> list[int]:
    """The blocks written and the flushes from the start of `work` to the shutdown."""
    image = system.home / "image"
    system.mkfs(image, 2048)
    with loop_device(image) as device:
        stat = Path("/sys/block", device.name, "stat")
        with system.writable(device) as one, system.client(device) as other:
            before = stat.read_text().split()
            work(one, other)
        after = stat.read_text().split()
    image.unlink()
    sectors, flushes = (int(after[at]) - int(before[at]) for at in (SECTORS_WRITTEN, FLUSHES))
    return [sectors // 8, flushes]


def writes(home: Path, options: argparse.Namespace) -> bool:
    files, syncs, turns = 5 * options.files, options.files // 10, options.files // 40

    def bulk(one: Path, _: Path) -> None:
        create(one, files, lambda _: b"")

    def fsync(one: Path, _: Path) -> None:
        for number in range(syncs):
            put(one, f"/{number}", b"", is_synced=True)

    def handover(*mounts: Path) -> None:
        for number in range(turns):
            put(mounts[number % 2], f"/{number}", b"")

    systems = [make_system(name, home / f"writes{at}") for at, name in enumerate(SYSTEMS[:2])]
    print("| workload | blocks written without, with redundancy | flushes |\n|---|---|---|")
    for title, work in [
        (f"create {files} files", bulk),
        (f"create and fsync {syncs} files", fsync),
        (f"create {turns} files in one directory, from two mounts in turn", handover),
    ]:
        pairs = zip(*(count_writes(system, work) for system in systems))
        cells = (f"{old}, {new} ({new / old - 1:+.1%})" for old, new in pairs)
        print(f"| {title} |", " | ".join(cells), "|")
    return True


def main() -> int:
    text = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=text)
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: losses")
    parser.add_argument("--files", type=int, default=20_000, help="size of losses and writes")
    parser.add_argument("--samples", type=int, default=5, help="samples of the random rows")
    parser.add_argument("--seed", type=int, default=1, help="chooses the blocks")
    parser.add_argument("--rows", default="", help="only the rows whose title contains this")
    parser.add_argument("--keep", type=Path, help="keep images whose repair went wrong here")
    parser.add_argument("--scale", type=int, nargs="+", default=[100_000, 1_000_000],
                        metavar="FILES", help="sizes of scale")
    parser.add_argument("--dir", default="/dev/shm", help="where the images are")
    options = parser.parse_args()
    if not set(options.parts) <= set(PARTS):
        parser.error(f"the parts are {', '.join(PARTS)}")
    if options.files < FILES_PER_DIRECTORY:
        parser.error(f"--files must be at least {FILES_PER_DIRECTORY}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    parts = {"losses": losses, "scale": scale, "writes": writes}
    with tempfile.TemporaryDirectory(prefix="outrider-repair-", dir=options.dir) as home:
        passed = [parts[part](Path(home), options) for part in options.parts or ["losses"]]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
