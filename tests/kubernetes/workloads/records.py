"""A checked writer, in a pod: `records.py write NODE` or `records.py verify`.

A writer appends records to a file of its own in /data, and stores every tenth also as a file in a
directory that all share. After the fsync it adds the time to NAME.synced in /ledger, which is not
on the volume. It never writes a synced record again, so a retry cannot hide a loss.
"""

import contextlib
import hashlib
import os
import signal
import struct
import sys
import time
from pathlib import Path

DATA, LEDGER = Path("/data"), Path("/ledger")
# Not a multiple of the block size, so that an append rewrites a block with synced records.
RECORD_BYTES = 1500
TIME = struct.Struct("d")


def record(name: str, number: int) -> bytes:
    return hashlib.shake_128(f"{name} {number}".encode()).digest(RECORD_BYTES)


def append(file: int, name: str, number: int) -> None:
    if os.pwrite(file, record(name, number), number * RECORD_BYTES) != RECORD_BYTES:
        raise OSError("short write")
    if number % 10 == 0:
        (DATA / f"{name}.new").write_bytes(record(name, number))
        (DATA / f"{name}.new").rename(DATA / f"{name}.{number}")
    # An fsync covers all earlier changes on the mount. After a restart it fails on this file.
    os.fsync(file)


def verify(which: slice) -> int:
    """Compares these synced records of each writer. Returns their number."""
    count = 0
    for ledger in LEDGER.glob("*.synced"):
        name = ledger.stem
        for number in range(ledger.stat().st_size // TIME.size)[which]:
            with open(DATA / name, "rb") as file:
                copies = [os.pread(file.fileno(), RECORD_BYTES, number * RECORD_BYTES)]
            if number % 10 == 0:
                copies.append((DATA / f"{name}.{number}").read_bytes())
            if set(copies) != {record(name, number)}:
                (LEDGER / "lost").write_text(f"record {number} of {name} differs")
                sys.exit((LEDGER / "lost").read_text())
            count += 1
    return count


def write(node: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    name, number, file = f"{node}-{time.monotonic_ns()}", 0, None
    ledger = open(LEDGER / f"{name}.synced", "ab", buffering=0)
    while True:
        try:
            if file is None:
                file = os.open(DATA / name, os.O_WRONLY | os.O_CREAT)
            append(file, name, number)
            ledger.write(TIME.pack(time.monotonic()))
            number += 1
            if number % 25 == 0:
                verify(slice(-1, None))
        except OSError as error:
            with open(LEDGER / f"{node}.errors", "a") as errors:
                print(error, file=errors)
            if file is not None:
                with contextlib.suppress(OSError):
                    os.close(file)
            file = None
        time.sleep(0.02)


if sys.argv[1] == "write":
    write(sys.argv[2])
else:
    print(verify(slice(None)))
