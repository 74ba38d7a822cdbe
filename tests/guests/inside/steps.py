#!/usr/bin/python3
"""A steady stream of changes of names and attributes.

    steps run DIRECTORY      says `done` after each step, until it is killed
    steps count DIRECTORY    prints how many steps have taken effect, up to the first that has not

The files stay empty, because a write that an NFS client commits would sync all earlier changes.
"""

import itertools
import stat
import sys
from collections.abc import Callable
from pathlib import Path

# The steps in each subdirectory, and the names and modes that each leaves there. All states differ.
STEPS: list[tuple[Callable[[Path], object], dict[str, int]]] = [
    (lambda it: it.mkdir(), {}),
    (lambda it: (it / "a").touch(0o600), {"a": 0o600}),
    (lambda it: (it / "a").rename(it / "b"), {"b": 0o600}),
    (lambda it: (it / "c").touch(0o600), {"b": 0o600, "c": 0o600}),
    (lambda it: (it / "b").chmod(0o644), {"b": 0o644, "c": 0o600}),
    (lambda it: (it / "c").unlink(), {"b": 0o644}),
]


def run(root: Path) -> None:
    """Takes the steps in one new subdirectory after another."""
    for number in itertools.count():
        for step, _ in STEPS:
            step(root / str(number))
            print("done", flush=True)


def steps_taken(directory: Path) -> int:
    """The number of steps that leads to the subdirectory's state."""
    if not directory.exists():
        return 0
    found = {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()}
    return [state for _, state in STEPS].index(found) + 1


def count(root: Path) -> None:
    """Prints the number of steps before the first that is missing."""
    complete = 0
    while (taken := steps_taken(root / str(complete))) == len(STEPS):
        complete += 1
    print(complete * len(STEPS) + taken)


if __name__ == "__main__":
    {"run": run, "count": count}[sys.argv[1]](Path(sys.argv[2]))
