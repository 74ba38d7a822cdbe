"""`rates.py DIRECTORY` creates that directory, and prints the rates of operations in it as JSON."""

import json
import os
import sys
import time
from typing import Callable

MIB = 1 << 20


def rate(count: int, operation: Callable[[int], object]) -> float:
    start = time.monotonic()
    for number in range(count):
        operation(number)
    os.fsync(file)
    return count / (time.monotonic() - start)


def synced_write(number: int) -> None:
    os.pwrite(file, data[:4096], number * 4096)
    os.fsync(file)


os.mkdir(sys.argv[1])
os.chdir(sys.argv[1])
file, data = os.open("large", os.O_RDWR | os.O_CREAT), os.urandom(MIB)
rates = {"1 MiB writes": rate(128, lambda _: os.write(file, data))}
os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
rates["1 MiB reads"] = rate(128, lambda number: os.pread(file, MIB, number * MIB))
rates["synced 4 KiB writes"] = rate(200, synced_write)
rates["creates"] = rate(2000, lambda number: os.close(os.open(str(number), os.O_CREAT)))
print(json.dumps(rates))
