"""Changes one directory from several mounts, and checks that nothing is stale and none starves:
one_directory.py MOUNT MOUNT... SECONDS.

Bursts of changes alternate with pauses, so that the kernels start to cache dentries and attributes.
In every other burst, each mount also creates, unlinks and appends to one log as fast as it can.

The first of these ends the run with status 1:

* a name, mode, size, listing or content differs from the last finished change;
* a call takes longer than the limit, or has not returned by then;
* a busy mount makes less than a fifth of the calls of another, in a run of at least 20 s for each
  mount beyond two;
* a line of the log is lost, doubled or out of order.
"""

import multiprocessing
import os
import random
import sys
import time

DIRS = [f"{host}/one-directory" for host in sys.argv[1:-1]]
HOSTS = range(len(DIRS))
START = time.monotonic()
END = START + float(sys.argv[-1])
FILES = 4
# Two waits for a TTL with a margin, and the longest hold time of each mount.
LIMIT = 10 + 0.25 * len(DIRS)
PROCESSES = multiprocessing.get_context("fork")
# For each file: a version (odd during a change), its name (0: none), permissions, size, and the
# value of all its bytes.
TRUTH = [PROCESSES.Array("q", 5) for _ in range(FILES)]


def require(is_so, what):
    if not is_so:
        sys.exit(what)


def change(file, _):
    count, name, mode, size, byte = before = TRUTH[file][:]
    TRUTH[file][0] = count + 1
    stem, way = f"{random.choice(DIRS)}/{file}-", random.randrange(6)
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
            size += opened.write(bytes([byte]) * 100)
    elif way == 3:
        byte = byte % 255 + 1
        with open(f"{stem}{name}", "r+b") as opened:
            opened.write(bytes([byte]) * size)
    else:
        name = 3 - name
        os.rename(f"{stem}{before[1]}", f"{stem}{name}")
    TRUTH[file][:] = [count + 2, name, mode, size, byte]
    return True


def look(host, _):
    """Returns whether the result was checked: no change of its file overlapped it."""
    file, asked = random.randrange(FILES), random.choice([1, 2])
    count, name, mode, size, byte = TRUTH[file][:]
    path = f"{DIRS[host]}/{file}-{asked}"

    def read():
        with open(path, "rb") as opened:
            return opened.read()

    what, way, expected = random.choice([
        ("mode", lambda: os.stat(path).st_mode & 0o777, mode),
        ("size", lambda: os.stat(path).st_size, size),
        ("listing", lambda: os.path.basename(path) in os.listdir(DIRS[host]) or None, True),
        ("content", read, bytes([byte]) * size),
    ])
    try:
        found = way()
    except FileNotFoundError:
        found = None
    if count % 2 == 1 or TRUTH[file][0] != count:
        return False
    expected = expected if name == asked else None
    require(found == expected, f"stale {what} of {path}: {found!r:.40}, not {expected!r:.40}")
    return True


def compete(host, number):
    path = f"{DIRS[host]}/busy-{host}-{number}"
    os.close(os.open(path, os.O_CREAT | os.O_EXCL))
    os.unlink(path)
    with open(f"{DIRS[host]}/log", "ab", buffering=0) as log:
        log.write(f"{host} {number}\n".encode())
    return True


def is_due(act, at):
    is_burst = at % 10 < 3 and at % 200 < 130
    return act is look or is_burst and (act is change or at % 20 < 10)


class Job:
    """A process that repeats one act, and what it has done."""

    def __init__(self, act, which):
        self.act, self.which = act, which
        # `began` is the start of the call in progress, or 0.
        self.began, self.longest = (PROCESSES.RawValue("d") for _ in range(2))
        self.count = PROCESSES.RawValue("q")
        self.process = PROCESSES.Process(target=self.work, daemon=True)
        self.process.start()

    def work(self):
        while (now := time.monotonic()) < END:
            if not is_due(self.act, now - START):
                time.sleep(0.01)
                continue
            self.began.value = now
            self.count.value += self.act(self.which, self.count.value)
            self.longest.value = max(self.longest.value, time.monotonic() - now)
            self.began.value = 0
            if self.act is not compete:
                time.sleep(random.random() / (100 if self.act is look else 20))

    def is_running(self):
        """Ends the run if the job has failed or starves."""
        status, began = self.process.exitcode, self.began.value
        name = f"{self.act.__name__} {self.which}"
        require(not status, f"{name} failed")
        longest = max(self.longest.value, time.monotonic() - began if began else 0)
        require(longest <= LIMIT, f"{name} starves: a call has taken {longest:.1f} s")
        return status is None


def check_log(host, counts):
    lines = [[] for _ in HOSTS]
    with open(f"{DIRS[host]}/log", "rb") as log:
        for writer, number in map(bytes.split, log):
            lines[int(writer)].append(int(number))
    is_whole = lines == [list(range(count)) for count in counts]
    require(is_whole, f"the log in {DIRS[host]} lacks lines, or has others")


def main():
    require(len(DIRS) >= 2, __doc__)
    os.mkdir(DIRS[0])
    open(f"{DIRS[0]}/log", "xb").close()
    groups = {
        "changes": [Job(change, file) for file in range(FILES)],
        "checked looks": [Job(look, host) for host in [0, 1, *HOSTS]],
        "busy rounds": [Job(compete, host) for host in HOSTS],
    }
    jobs = sum(groups.values(), [])
    try:
        while any([job.is_running() for job in jobs]):
            time.sleep(0.1)
    finally:
        for job in jobs:
            job.process.kill()
    for what, group in groups.items():
        counts = [job.count.value for job in group]
        longest = max(job.longest.value for job in group)
        print(f"{sum(counts)} {what}, {min(counts)} to {max(counts)} per process;", end=" ")
        print(f"the longest took {longest:.2f} s")
        require(min(counts) > 0, f"a process has made no {what}")
    counts = [job.count.value for job in groups["busy rounds"]]
    if END - START >= 20 * (len(DIRS) - 2):
        require(5 * min(counts) >= max(counts), f"a busy mount starves: {counts}")
    else:
        print("the shares were not compared: the run gave each mount too few turns")
    for host in HOSTS:
        check_log(host, counts)
    print("no look was stale, no line was lost and no mount starved")


main()
