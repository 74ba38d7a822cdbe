"""Mounts the ext4 on a disk, and keeps replacing its files. Prints each version that is durable."""

import itertools
import os
import subprocess
import sys
from pathlib import Path

FILES = 200


def contents(version: int) -> bytes:
    """The data of a version, which goes to the file with the number `version % FILES`."""
    return b"%15d\n" % version * (1 + version * 7919 % 5000)


def main() -> None:
    """Uses the device that the argument names."""
    subprocess.run(["/bin/busybox", "mount", "-t", "ext4", "-o", "discard", sys.argv[1], "/mnt"],
                   check=True)
    os.chdir("/mnt")
    directory = os.open(".", os.O_RDONLY)
    for version in itertools.count():
        Path(f"unflushed{version % 16}").write_bytes(contents(version))
        with open("new", "wb", buffering=0) as file:
            file.write(contents(version))
            os.fsync(file.fileno())
        os.rename("new", str(version % FILES))
        os.fsync(directory)
        os.write(1, b"flushed %d\n" % version)


if __name__ == "__main__":
    main()
