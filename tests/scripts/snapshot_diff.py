"""`outrider snapshot diff` with rsync. Needs root, and the program in $OUTRIDER.

speed     compares it with `rsync -n`, for 100 changes among 10^6 files; $SHRINK divides that count
model MOUNT COPY SEED ROUNDS
          changes a mount at random, and updates the directory COPY by the manual's commands
"""

import contextlib
import os
import random
import shutil
import stat
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

from hosts import OUTRIDER, Cluster, run
from snapshots import MKFS, SHRINK, create, populate

PAGE = Path(__file__).resolve().parents[2] / "docs/protect/snapshots.md"
NAMES = ("a", "b", "c", "#d", "e\n f", "\udcff")


def entries(top: Path) -> list[Path]:
    """All paths below a directory."""
    return sorted(Path(at, name) for at, dirs, files in os.walk(top) for name in dirs + files)


def state(top: Path) -> dict[Path, object]:
    """All that a copy must have of each path."""
    found: dict[Path, object] = {}
    first_links: dict[int, Path] = {}
    for path in [top, *entries(top)]:
        it, name = path.lstat(), path.relative_to(top)
        content = os.readlink(path) if path.is_symlink() else (
            stat.S_ISREG(it.st_mode) and path.read_bytes(),
            {key: os.getxattr(path, key) for key in os.listxattr(path)})
        found[name] = (it.st_mode, it.st_uid, int(it.st_mtime), content,
                       first_links.setdefault(it.st_ino, name))
    return found


def overwrite(path: Path, rng: random.Random) -> None:
    """Changes a file's data, and keeps its size and its times."""
    old = path.stat()
    with path.open("r+b") as file:
        file.write(rng.randbytes(min(old.st_size, 9)))
    os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))


def change(top: Path, rng: random.Random) -> None:
    """Makes one change, unless the chosen paths do not allow it."""
    paths = entries(top)
    new = rng.choice([top, *filter(Path.is_dir, paths)]) / rng.choice(NAMES)
    old = rng.choice(paths or [new])
    usual = [new.mkdir, lambda: new.write_bytes(rng.randbytes(rng.randrange(9000))),
             lambda: old.rename(new), lambda: os.link(old, new)]
    with contextlib.suppress(OSError):
        rng.choice([
            *usual, *usual, old.unlink, lambda: shutil.rmtree(old), lambda: overwrite(old, rng),
            lambda: new.symlink_to(f"none/{rng.random()}"), lambda: old.chmod(rng.randrange(512)),
            lambda: os.lchown(old, rng.randrange(9), 0), lambda: os.truncate(old, 70_000),
            lambda: os.setxattr(old, "user.a", rng.randbytes(3))])()


def model(mount: Path, copy: Path, rng: random.Random, rounds: int) -> None:
    """After each round the copy must equal the mount."""
    section = PAGE.read_text().split("# Update a copy")[1]
    recipe = section.split("```")[1].replace("outrider", '"$0"')
    for word, value in ("/data", "$1"), ("/copy", "$2"), ("monday", "$3"), ("tuesday", "$4"):
        recipe = recipe.replace(word, value)
    run(OUTRIDER, "snapshot", "create", mount, 0)
    run("cp", "-aT", mount, copy)
    for turn in range(rounds):
        for _ in range(rng.choice([2, 6, 30]) if turn else 100):
            change(mount, rng)
        run(OUTRIDER, "snapshot", "create", mount, turn + 1)
        run("sh", "-c", recipe, OUTRIDER, mount, copy, turn, turn + 1, errors="replace")
        wanted, found = state(mount), state(copy)
        wrong = [name for name in wanted | found if wanted.get(name) != found.get(name)]
        assert not wrong, f"round {turn}: {wrong}"
    assert len(entries(copy)) > 5


def speed() -> None:
    """Each of five rounds appends to 100 files. rsync compares the last two snapshots."""
    with Cluster(1, 1, 8192, MKFS) as cluster:
        mount, rng, times = cluster.mounts[0], random.Random(1), []
        populate(mount.at / "tree", range(10**6 // SHRINK))
        dirs = sorted((mount.at / "tree").iterdir())
        create(mount, 0)
        for turn in range(5):
            files: set[Path] = set()
            while len(files) < 100:
                files.add(rng.choice(sorted(rng.choice(dirs).iterdir())))
            for path in files:
                path.write_bytes(path.read_bytes() + b"x")
            create(mount, turn + 1)
            began = time.monotonic()
            lines = run(*mount.command("snapshot", "diff", mount.at, turn, turn + 1)).splitlines()
            times.append(time.monotonic() - began)
            assert set(lines) == {f"M /{it.relative_to(mount.at)}" for it in files}, lines
        print("diff:", *(f"{it:.2f} s" for it in times), flush=True)
        began = time.monotonic()
        found = subprocess.check_output(["rsync", "-ani", "5/", "4/"], cwd=mount.at / ".snapshots")
        seconds = time.monotonic() - began
        assert len(found.splitlines()) == 100, found
        print(f"rsync -n: {seconds:.0f} s, which is {seconds / median(times):.0f} times the median "
              f"and {seconds / max(times):.0f} times the longest")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["speed"]:
            speed()
        case ["model", at, to, seed, count]:
            model(Path(at), Path(to), random.Random(seed), int(count))
        case _:
            sys.exit(__doc__)
