"""The load of a rolling upgrade, on one directory through several mounts.

    upgrade_load.py SECONDS SEED DIR...

On each mount, one process appends records to a shared file under an fcntl lock. Another writes
files under flock, renames them, reads them through the next mount, and removes some. No call may
fail or take over 10 s, and each acknowledged record must exist exactly once.
"""

import fcntl
import itertools
import os
import random
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

SECONDS, SEED = float(sys.argv[1]), sys.argv[2]
DIRS = [Path(word) for word in sys.argv[3:]]
PAUSE_S, LONGEST_S = 0.005, 10


def rounds() -> Iterator[int]:
    """Numbers the rounds until the time is up."""
    end = time.monotonic() + SECONDS
    for number in itertools.count():
        began = time.monotonic()
        yield number
        if time.monotonic() - began > LONGEST_S:
            raise RuntimeError(f"a round took {time.monotonic() - began:.1f} s")
        if time.monotonic() > end:
            return
        time.sleep(PAUSE_S)


def append(mount: int) -> list[bytes]:
    """Returns the records that it has appended."""
    draw, records = random.Random(f"{SEED} append {mount}"), []
    with open(DIRS[mount] / "shared", "ab", buffering=0) as file:
        for number in rounds():
            records.append(f"{mount} {number}".encode())
            fcntl.lockf(file, fcntl.LOCK_EX)
            file.write(records[-1] + b"\n")
            fcntl.lockf(file, fcntl.LOCK_UN)
            if draw.randrange(16) == 0:
                os.fdatasync(file)
    return records


def create(mount: int) -> dict[str, bytes]:
    """Returns the files that it has left."""
    draw, files = random.Random(f"{SEED} create {mount}"), {}
    here, there = DIRS[mount], DIRS[(mount + 1) % len(DIRS)]
    for number in rounds():
        name, data = f"{mount}-{number}", draw.randbytes(draw.randrange(1, 20000))
        (here / name).mkdir()
        with open(here / name / "new", "xb", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(data)
            if draw.randrange(8) == 0:
                os.fsync(file)
        (here / name / "new").rename(here / "files" / name)
        (here / name).rmdir()

        if (there / "files" / name).read_bytes() != data:
            raise RuntimeError(f"{there}/files/{name} differs")
        if draw.randrange(4) == 0:
            files[name] = data
        else:
            (there / "files" / name).unlink()
    return files


def main() -> None:
    """Runs the load, and compares each mount with what was acknowledged."""
    (DIRS[0] / "files").mkdir()
    (DIRS[0] / "shared").touch()
    with ProcessPoolExecutor(2 * len(DIRS)) as pool:
        appended = pool.map(append, range(len(DIRS)))
        created = pool.map(create, range(len(DIRS)))
        records = sorted(itertools.chain.from_iterable(appended))
        files = {name: data for part in created for name, data in part.items()}

    for directory in DIRS:
        if sorted((directory / "shared").read_bytes().splitlines()) != records:
            sys.exit(f"{directory}/shared does not have each record exactly once")
        if {path.name: path.read_bytes() for path in (directory / "files").iterdir()} != files:
            sys.exit(f"{directory}/files does not have the acknowledged files")
    print(f"{len(records)} records and {len(files)} files are intact")


if __name__ == "__main__":
    main()
