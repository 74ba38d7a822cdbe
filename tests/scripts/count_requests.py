"""Counts FUSE requests per small file for common programs, and times visibility on another host:
count_requests.py MOUNT MOUNT.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time

HERE, THERE = sys.argv[1:3]
FILES = 200


def requests(mount):
    # RELEASE arrives after close(2) has returned.
    time.sleep(0.02)
    lines = os.getxattr(mount, "outrider.counters").decode().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("fuse."))


def run(command, mount=HERE):
    subprocess.run(command, shell=True, check=True, cwd=mount, stdout=subprocess.DEVNULL)


def count(name, command, mount=HERE):
    before = requests(mount)
    run(command, mount)
    print(f"{name} {(requests(mount) - before) / FILES:.1f}", end="; ")


with tempfile.TemporaryDirectory() as source:
    for number in range(FILES):
        os.makedirs(f"{source}/tree/{number % 4}", exist_ok=True)
        with open(f"{source}/tree/{number % 4}/{number}", "w") as file:
            file.write(f"{number}\n" * 500)
    run(f"tar cf {source}/tar -C {source} tree")
    count("cp -a", f"cp -a {source}/tree copied")
    count("tar x", f"tar xf {source}/tar")
    count("rsync", f"rsync -a {source}/tree/ synced")
run("sleep 1; cd tree; git init -q; git add .; git -c user.name=a -c user.email=a commit -qm a")
for name, command in [("git status", "git -C tree status"), ("cat", "cat copied/*/*")]:
    # Wait until all TTLs have expired.
    time.sleep(4)
    count(name, command)
    count("again", command)
for name in ["find -ls on the other host", "again"]:
    count(name, "find synced -ls", THERE)

times = []
for mode in 100 * [0o600, 0o640]:
    time.sleep(0.005)
    began = time.monotonic()
    os.chmod(f"{HERE}/copied/0/0", mode)
    assert os.stat(f"{THERE}/copied/0/0").st_mode & 0o777 == mode
    times.append(time.monotonic() - began)
print(f"changed and seen in {1000 * statistics.median(times):.1f} ms")
