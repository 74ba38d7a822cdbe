"""Writes, discards, flushes and verifies an empty disk, until it gets a line of input.

It then prints the hash that the disk must have. Any failure ends the process.
"""

import fcntl
import hashlib
import mmap
import os
import random
import struct
import sys
import threading

THREADS, BYTES_MAX = 4, 1 << 16
BLKDISCARD, BLKZEROOUT = 0x1277, 0x127F


def work(disk: int, model: bytearray, number: int, ends: threading.Event) -> None:
    """Uses one thread's part of the disk, through the queue of one CPU."""
    os.sched_setaffinity(0, [number % (os.cpu_count() or 1)])
    chance, part = random.Random(number), len(model) // THREADS
    # Only the device writes these, and each is compared again before its next use. That finds a
    # page which a migration has not copied.
    reads = [(memoryview(mmap.mmap(-1, BYTES_MAX)), b"") for _ in range(64)]
    source = memoryview(mmap.mmap(-1, BYTES_MAX))
    while not ends.is_set():
        unit = chance.choice([512, 4096, 4096])
        size = unit * chance.randint(1, BYTES_MAX // 4096)
        at, kind = number * part + chance.randrange(0, part - size, unit), chance.randrange(20)
        if kind == 0:
            os.fdatasync(disk)
            os.write(1, b"flushed\n")
        elif kind == 1:
            fcntl.ioctl(disk, chance.choice([BLKDISCARD, BLKZEROOUT]), struct.pack("QQ", at, size))
            model[at:at + size] = bytes(size)
        elif kind < 11:
            model[at:at + size] = source[:size] = chance.randbytes(16) * (size // 16)
            assert os.pwrite(disk, source[:size], at) == size
        else:
            buffer, expected = reads.pop(0)
            assert bytes(buffer[:len(expected)]) == expected, "memory has changed"
            expected = bytes(model[at:at + size])
            assert os.preadv(disk, [buffer[:size]], at) == size
            assert bytes(buffer[:size]) == expected, f"wrong data at {at}"
            reads.append((buffer, expected))


def fail(failure: threading.ExceptHookArgs) -> None:
    """Ends all threads."""
    print("failed:", repr(failure.exc_value), flush=True)
    os._exit(1)


def main() -> None:
    """Runs the threads on the device that the argument names."""
    threading.excepthook = fail
    disk, ends = os.open(sys.argv[1], os.O_RDWR | os.O_DIRECT), threading.Event()
    model = bytearray(os.lseek(disk, 0, os.SEEK_END))
    threads = [threading.Thread(target=work, args=(disk, model, n, ends)) for n in range(THREADS)]
    for thread in threads:
        thread.start()
    input()
    ends.set()
    for thread in threads:
        thread.join()
    print("hash", hashlib.sha256(model).hexdigest(), flush=True)
    input()


if __name__ == "__main__":
    main()
