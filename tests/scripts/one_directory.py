"""Creates, renames and lookups on two hosts in one directory, with a check of each lookup:
one_directory.py MOUNT MOUNT SECONDS.

Bursts alternate with pauses, so that the kernels start to cache dentries and attributes.
"""

import multiprocessing
import os
import random
import sys
import time

DIRS = [f"{host}/one-directory" for host in sys.argv[1:3]]
START = time.monotonic()
END = START + float(sys.argv[3])
FILES = 4
HANGS = 60
PROCESSES = multiprocessing.get_context("fork")
# For each file: a version (odd during a change), its name (0: none), permissions and size.
TRUTH = [PROCESSES.Array("q", 4) for _ in range(FILES)]


def change(file):
    count, name, mode, size = before = TRUTH[file][:]
    TRUTH[file][0] = count + 1
    stem, way = f"{random.choice(DIRS)}/{file}-", random.randrange(5)
    if name == 0:
        name, mode, size = 1, 0o600, 0
        os.close(os.open(f"{stem}1", os.O_CREAT | os.O_EXCL, mode))
    elif way == 0:
        os.unlink(f"{stem}{name}")
        name = 0
    elif way == 1:
        mode = 0o600 + random.randrange(0o100)
        os.chmod(f"{stem}{name}", mode)
    elif way == 2:
        with open(f"{stem}{name}", "ab") as opened:
            size += opened.write(b"x" * 100)
    else:
        name = 3 - name
        os.rename(f"{stem}{before[1]}", f"{stem}{name}")
    TRUTH[file][:] = [count + 2, name, mode, size]


def look(host):
    file, asked = random.randrange(FILES), random.choice([1, 2])
    count, name, mode, size = TRUTH[file][:]
    path = f"{DIRS[host]}/{file}-{asked}"

    def read():
        with open(path, "rb") as opened:
            return opened.read()

    way, expected = random.choice([
        (lambda: os.stat(path).st_mode & 0o777, mode),
        (lambda: os.stat(path).st_size, size),
        (lambda: os.path.basename(path) in os.listdir(DIRS[host]) or None, True),
        (read, b"x" * size),
    ])
    try:
        found = way()
    except FileNotFoundError:
        found = None
    if count % 2 == 0 and TRUTH[file][0] == count:
        assert found == (expected if name == asked else None), (path, found, expected, name)


def work(act, which):
    times = []
    while (began := time.monotonic()) < END:
        if act is look or not times or (began - START) % 10 < 3 and (began - START) % 200 < 130:
            act(which)
            times.append(time.monotonic() - began)
        time.sleep(random.random() / (100 if act is look else 20))
    return times


os.mkdir(DIRS[0])
jobs = [(change, file) for file in range(FILES)] + [(look, host) for host in [0, 0, 1, 1]]
with PROCESSES.Pool(len(jobs)) as pool:
    ends = pool.starmap_async(work, jobs, 1).get(END + HANGS - time.monotonic())
for what, times in [("changes", sum(ends[:FILES], [])), ("looks", sum(ends[FILES:], []))]:
    print(f"{len(times)} {what}, the longest took {max(times):.2f} s")
print("no look was stale")
