"""Runs the sessions of the guides, and compares their output. Needs root, and $OUTRIDER.

    manual.py PATH...    those of these pages or folders, such as protect/snapshots.md or protect
    manual.py coverage   only checks that each page with a session is run

Each page gets two new hosts with one disk, set up as docs/deploy/install.md leaves them. `SCENES`
has what a page's text says has happened before one of its sessions.
"""

import contextlib
import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Callable, NamedTuple

import sessions
from hosts import OUTRIDER, until
from sites import Site, sites

ADDRESSES = {"host1": "10.0.0.1", "host2": "10.0.0.2"}
DISK_MIB, BLOCK = 1024, 4096
RUN_ELSEWHERE = {"protect/replicas.md", "archive/README.md", "kubernetes/README.md",
                 "kubernetes/claims.md", "kubernetes/snapshots.md"}
# With a longer lease, a busy machine does not change the leader that the pages show.
LEASE = "--lease-ms 3000"
MARKER = "this block will be corrupted"

PACKAGE = """for type in outrider fuse.outrider fuseblk.outrider; do
    ln -sf /usr/bin/outrider /sbin/mount.$type; ln -sf /usr/bin/outrider /sbin/umount.$type
done
mkdir -p /etc/udev/rules.d /data /snap
outrider probe --rule > /etc/udev/rules.d/61-outrider.rules"""
# These hosts have no udev, through which mount(8) would find the label.
MOUNT = "echo '/dev/sdb /data outrider _netdev 0 0' > /etc/fstab; mount /data"
USERS = """sed -i '/:1000:/d' /etc/passwd; echo alice:x:1000:1000::: >> /etc/passwd
sed -i '/:100:/d' /etc/group; echo students:x:100: >> /etc/group"""
HOME = """mkdir -p /data/home/ann/draft /data/db
echo plan > /data/home/ann/plan.txt; head -c 8M /dev/urandom > /data/db/table"""
FILM = f"""mkdir /data/films
(head -c 1M /dev/urandom; echo {MARKER}; head -c 7M /dev/urandom) > /data/films/one.mkv
sync /data"""
# Large attributes spread the files over several blocks of metadata.
PROJECTS = f"""mkdir /data/projects; cd /data/projects; python3 -c '
import os
for number in range(30):
    print(number, file=open(f"report{{number}}", "w"))
    note = b"{MARKER}" if number == 12 else b""
    os.setxattr(f"report{{number}}", "user.note", note.ljust(1200))'"""

RESULTS = """cd /data; mkdir -p results/{inputs,run6,run7}
for file in inputs/mesh run6/field run7/field; do head -c 24M /dev/urandom > results/$file; done"""
ARCHIVE = """mkdir -p /etc/outrider-archive /srv/archive
printf 'MOUNT=/data\\nTARGET=/srv/archive\\n' > /etc/outrider-archive/data.conf"""
THESIS = """mkdir /data/alice
for text in 'A first draft.' 'The final text, with all its chapters.'; do
    echo "$text" > /data/alice/thesis; outrider archive sync /data
done
rm /data/alice/thesis; outrider archive sync /data"""


class Hosts(NamedTuple):
    """Both hosts, and the file behind their disk."""

    one: Site
    two: Site
    disk: Path


Scene = Callable[[Hosts], object]


def on_one(script: str) -> Scene:
    """A scene that is one script on host1."""
    return lambda hosts: hosts.one.sh(script)


def await_leader(hosts: Hosts) -> None:
    """Lets host1's server lead, as the pages show it."""
    until("a server leads", lambda: hosts.one.sh("outrider status /dev/sdb >&2 && echo yes; true"))


def mount_both(hosts: Hosts) -> None:
    """Mounts the volume from fstab."""
    hosts.one.sh(MOUNT)
    hosts.two.sh(MOUNT)


def start(hosts: Hosts) -> None:
    """Starts both servers and both mounts."""
    for slot, host in enumerate([hosts.one, hosts.two]):
        host.sh(f"""echo VOLUME=LABEL=data > /etc/default/outrider
            systemctl enable --now outrider-server@{slot}; {MOUNT}""")
    until("the standby runs", lambda: "standby" in hosts.one.sh("outrider servers list /data"))


def stop(hosts: Hosts) -> None:
    """Stops the whole volume."""
    hosts.two.sh("umount /data; systemctl stop outrider-server@1")
    hosts.one.sh("umount /data; systemctl stop outrider-server@0")


def installed(options: str = "", files: str = "true") -> Scene:
    """A running volume that was made with these options, and filled by this script."""
    def scene(hosts: Hosts) -> None:
        servers = "-Q 0,10.0.0.1,7000 -Q 1,10.0.0.2,7000"
        hosts.one.sh(f"outrider mkfs -L data {LEASE} {options} {servers} /dev/sdb")
        start(hosts)
        hosts.one.sh(files)
    return scene


def corrupt_marked_blocks(hosts: Hosts) -> None:
    """Overwrites each block of the disk that has the marker."""
    with hosts.disk.open("r+b") as disk:
        blocks = enumerate(iter(lambda: disk.read(BLOCK), b""))
        marked = [number for number, block in blocks if MARKER.encode() in block]
        assert marked, "no block has the marker"
        for number in marked:
            os.pwrite(disk.fileno(), b"Z" * BLOCK, number * BLOCK)
        os.fsync(disk.fileno())


def corrupt_metadata(hosts: Hosts) -> None:
    """A program meets a corrupt block of a volume without redundancy."""
    installed("--no-redundancy", PROJECTS)(hosts)
    stop(hosts)
    corrupt_marked_blocks(hosts)
    start(hosts)
    hosts.one.sh("! cat /data/projects/*")


def enlarge_disk(hosts: Hosts) -> None:
    """Doubles the disk, and rescans it on both hosts."""
    installed()(hosts)
    os.truncate(hosts.disk, 2 * DISK_MIB << 20)
    for host in hosts.one, hosts.two:
        host.sh("losetup --set-capacity /dev/sdb")


def kill_writing_host(hosts: Hosts) -> None:
    """Cuts the power of host2, which has a file open for writing."""
    # A long recovery window leaves a busy machine the time to see the state before the eviction.
    installed("--recovery-ms 59000")(hosts)
    hosts.two.sh("exec >> /data/log; echo first; sync /data/log; setsid sleep 600 &")
    # Host1 must keep its carrier, as it would behind a switch.
    hosts.two.ip("address flush dev eth0")
    hosts.two.power.close()


def retire_servers(hosts: Hosts) -> None:
    """Stops a volume whose second server was started by hand."""
    hosts.two.sh("umount /data; pkill -f '^outrider server --slot 2'")
    until("it has stopped", lambda: "standby" not in hosts.one.sh("outrider servers list /data"))
    hosts.one.sh("umount /data; systemctl stop outrider-server@0")


def install_archiver(hosts: Hosts) -> None:
    """A running volume with some files, and hosts whose agents are configured but do not run."""
    installed(files=RESULTS)(hosts)
    for host in hosts.one, hosts.two:
        shutil.copy(f"{shutil.which(OUTRIDER)}-archive", host.path("/usr/bin"))
        host.sh(ARCHIVE)


def archived(script: str = "true") -> Scene:
    """A volume whose agent has copied all files, after which this script has run."""
    def scene(hosts: Hosts) -> None:
        install_archiver(hosts)
        hosts.one.sh("systemctl start outrider-archive@data; outrider archive sync /data")
        hosts.one.sh(script)
    return scene


def replace_archived_volume(hosts: Hosts) -> None:
    """Only the archive is left, and a new volume runs."""
    hosts.one.sh("outrider archive sync /data; systemctl stop outrider-archive@data")
    stop(hosts)
    installed("-f")(hosts)


# For each page, the scene before each session that has one. Sessions count from 0.
SCENES: dict[str, dict[int, Scene]] = {
    "start.md": {},
    "archive/recall.md": {0: archived()},
    "archive/restore.md": {0: archived(THESIS), 2: replace_archived_volume},
    "archive/setup.md": {0: install_archiver},
    "concepts/questions.md": {0: on_one("outrider mkfs -L data /dev/sdb")},
    "deploy/doctor.md": {0: installed()},
    "deploy/install.md": {2: await_leader, 3: mount_both},
    "operate/monitoring.md": {
        0: installed(),
        1: lambda hosts: hosts.two.sh("kill -9 $(cat /run/units/outrider-server@1.service)"),
    },
    "operate/policy.md": {0: installed("-O snapshots")},
    "operate/quotas.md": {0: installed(files=USERS)},
    "operate/reconfigure.md": {0: enlarge_disk, 3: retire_servers},
    "operate/scrubbing.md": {0: installed(files=FILM)},
    "operate/stopping.md": {0: installed()},
    "operate/upgrade.md": {0: installed()},
    "protect/backup.md": {0: installed("-O snapshots")},
    "protect/checksums.md": {0: installed(files=FILM), 1: corrupt_marked_blocks},
    "protect/clones.md": {
        0: installed(files=f"{HOME}; head -c 64M /dev/urandom > /data/template.raw"),
    },
    "protect/device-copies.md": {0: installed(files=HOME)},
    "protect/schedule.md": {0: installed("-O snapshots")},
    "protect/snapshots.md": {0: installed(files=HOME), 2: on_one("echo ruined > /data/db/table")},
    "recover/failures.md": {0: kill_writing_host},
    "recover/repair.md": {0: corrupt_metadata, 1: stop},
    "services/virtual-machines.md": {0: installed(files="truncate -s 20G /data/web.raw")},
}


def run_page(page: str) -> None:
    """Runs all sessions of a page."""
    with contextlib.ExitStack() as stack:
        srv = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hosts = Hosts(*stack.enter_context(sites(srv, ADDRESSES, has_ssh=False)), srv / "disk")
        shells = {}
        for host, mib in (hosts.one, DISK_MIB), (hosts.two, 0):
            host.attach("sdb", hosts.disk, mib)
            host.boot()
            host.sh(PACKAGE)
            shells[host.name] = stack.enter_context(host.shell())
            shells[host.name].arguments = {"outrider mkfs": LEASE}

        found = [block for _, language, block in sessions.blocks(page) if language == "console"]
        assert max(SCENES[page], default=0) < len(found), f"{page} lacks the session of a scene"
        for number, block in enumerate(found):
            if number in SCENES[page]:
                SCENES[page][number](hosts)
            sessions.run_session(page, block, shells.__getitem__)
    print(f"ran: {page}", flush=True)


def check_coverage() -> None:
    """Each page with a session is run, and a wrong output would be noticed."""
    pages = [str(path.relative_to(sessions.DOCS)) for path in sessions.DOCS.rglob("*.md")]
    with_sessions = {page for page in pages if "```console" in (sessions.DOCS / page).read_text()}
    assert with_sessions == set(SCENES) | RUN_ELSEWHERE, with_sessions ^ set(SCENES)

    shown = ["healthy: 2 clients active, 8% of 1 GiB used", "..."]
    assert sessions.is_shown(shown, ["healthy: 2 clients active, 11% of 900 MiB used", "", "more"])
    assert not sessions.is_shown(shown, ["healthy: 1 clients active, 8% of 1 GiB used"])
    assert not sessions.is_shown(shown, ["degraded: 2 clients active, 8% of 1 GiB used"])
    assert not sessions.is_shown(["8 MiB protected"], ["0 B protected"])
    assert not sessions.is_shown([], ["an error"])

    tests = (sessions.DOCS.parent / "tests/tests/real/cli/manual.rs").read_text()
    untested = [page for page in SCENES if f'run("{page.split("/")[0]}")' not in tests]
    assert not untested, untested


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            sys.exit(__doc__)
        case ["coverage"]:
            check_coverage()
        case paths:
            chosen = [page for page in SCENES if page.startswith(tuple(paths))]
            assert chosen, f"no page in {paths} has a session"
            for name in chosen:
                run_page(name)
