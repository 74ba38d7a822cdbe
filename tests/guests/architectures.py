"""Hosts with different processors and page sizes on one volume.

`cargo xtask guests` builds the programs, and names them in $FSX, $ARM64_FSX and $ARM64_TESTS.
"""

import os
import random
import re
import subprocess
import time
from pathlib import Path

from guest import Guest, Job, until
from hosts import MOUNT, Cluster, each
from incidents import EITHER, Incident, mount_pid, require

TESTS = Path(__file__).resolve().parents[1]
PAUSE_S = 5
FSX_OPERATIONS = 4000
# Reads and writes through mappings are among the default operations.
FSX_CONFIG = "flen = 1048576\n[weights]\n" + "".join(f"{name} = 1\n" for name in (
    "close_open invalidate fsync fdatasync posix_fallocate punch_hole sendfile posix_fadvise "
    "copy_file_range").split())
# A limit for a program that takes minutes under emulation.
LONG_TIMEOUT_S = 3600
# These tests repeat their calls many thousands of times.
LEFT_OUT = "--skip=::limits::"
# The guest's kernel is older than 6.18, and the tests that need this check that themselves.
KERNEL_LACKS = "a kernel that sends SYNCFS"


def machine(cluster: Cluster) -> None:
    """The arm64 host has the intended pages, and its mount notices a pause."""
    cluster.create_volume()
    host = cluster.hosts[1]
    release, name, page = host.sh("uname -mr; getconf PAGESIZE").split()
    found = name, f"{int(page) >> 10}k"
    require(found == ("aarch64", cluster.storage.arm64), f"the host is {found}")
    logged = f"journalctl -o cat _PID={mount_pid(host)} | grep 'this machine was paused' || true"
    require(not host.sh(logged), "the mount has logged a pause that did not happen")
    host.pause()
    time.sleep(PAUSE_S)
    host.resume()
    until("the mount has logged the pause", lambda: host.sh(logged))
    print(f"  Linux {release} has pages of {page} bytes. After {PAUSE_S} s: {host.sh(logged)}")


def fsx(cluster: Cluster) -> None:
    """Each host runs fsx, while the other keeps reading and cloning its file.

    Both then read the same bytes, and each verifies the checksums that the other has computed.
    """
    cluster.create_volume("-O clones")
    first, second = cluster.hosts[:2]
    seed = random.getrandbits(32)
    print(f"  the seed is {seed}", flush=True)

    def run(host: Guest) -> int:
        is_arm64 = cluster.storage.arm64 and host is second
        host.put(Path(os.environ["ARM64_FSX" if is_arm64 else "FSX"]), "/usr/local/bin/fsx")
        file, other = f"{MOUNT}/fsx{host.number}", first if host is second else second
        host.sh(f": > {file}; cat > /tmp/fsx.toml", FSX_CONFIG.encode())
        visit = f"cat {file} > /dev/null && cp --reflink=auto {file} {file}.copy"
        visitor = Job(other, f"sh -c 'while {visit}; do echo visited; sleep 2; done'")
        command = f"fsx -f /tmp/fsx.toml -P /tmp -N {FSX_OPERATIONS} -S {seed + host.number} {file}"
        status, output = host.attempt(command, limit_s=LONG_TIMEOUT_S)
        require(status == 0, f"fsx on {host.name}: {output[:3000]}")
        require(not visitor.ended, f"the reader on {other.name} has failed: {visitor.output[-3:]}")
        visitor.stop()
        host.sh(f"head -c 4000000 /dev/urandom > {file}.whole; sync {file}.whole")
        return len(visitor.said("visited"))

    visits = each(run, [first, second])
    sums = each(lambda host: host.sh(f"cksum {MOUNT}/fsx?{{,.whole}}"), [first, second])
    require(sums[0] == sums[1], f"the hosts read different data: {sums}")
    for host in first, second:
        print(f"  scrub on {host.name}:", host.sh(f"outrider scrub --data {MOUNT}"))
    print(f"  each host has passed {FSX_OPERATIONS} operations, with {visits} reads by the other")


def posix(cluster: Cluster) -> None:
    """The arm64 host runs the tests of POSIX behaviour, on volumes of their own."""
    host = cluster.hosts[1]
    host.put(Path(os.environ["ARM64_TESTS"]), "/usr/local/bin/real")
    # The program finds its scripts where it was built.
    scripts = subprocess.run(["tar", "-cC", TESTS, "scripts"], check=True, capture_output=True)
    host.sh(f"mkdir -p '{TESTS}'; tar -xC '{TESTS}'", scripts.stdout)
    tests = Job(host, f"env CI=true OUTRIDER_PROGRAMS=/usr/bin real posix:: {LEFT_OUT}")
    until("the tests have ended", lambda: tests.ended, LONG_TIMEOUT_S)
    result = [line for line in tests.said("test") if line.startswith("result: ok")]
    output = "\n".join(tests.output)
    unmet = set(re.findall("tests that need (.*) are SKIPPED", output))
    require(result and " 0 passed" not in result[0] and unmet <= {KERNEL_LACKS}, output)
    print(f"  {result[0]}", *(f"; skipped those that need {it}" for it in unmet), sep="")
    cluster.create_volume()


ARCHITECTURES = {
    "machine": Incident(machine, with_arm64=(True,)),
    "fsx": Incident(fsx, with_arm64=EITHER, needs_shared_mappings=True),
    "posix": Incident(posix, with_arm64=(True,)),
}
