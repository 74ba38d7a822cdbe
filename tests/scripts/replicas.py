"""Replicas between two hosts, through ssh. Needs root, and the program in $OUTRIDER.

page           runs the commands of docs/protect/replicas.md and docs/protect/replica-history.md
               as typed, with PostgreSQL on the volume
numbers [DIR]  measures traffic, time and memory. DIR keeps the volumes with many files, and
               rsync's copy, for the next run. $SHRINK divides the counts
"""

import contextlib
import json
import os
import random
import re
import sys
import tempfile
import time
from pathlib import Path
from statistics import mean, median
from typing import Callable, Iterator, NamedTuple

import sessions
from databases import BIN
from hosts import until
from sites import Site, sites
from snapshot_diff import overwrite
from snapshots import BALANCES, SHRINK, populate

KIB, MIB = 1 << 10, 1 << 20
DISK_MIB, BALLAST_MIB, UPDATES = 2048, 512, 4
ROUNDS = 5
CLIENT = "-h /tmp -U postgres postgres"
UPDATE = """systemctl is-enabled outrider-replica@data.timer
systemctl start outrider-replica@data.service"""
DIGEST = """find . ! -type d -printf '%p %i %n %U %m %s %T@ %C@\\n' | sort
find . -type f -exec cksum {} + | sort"""
SYNC = "outrider replica sync /srv/replica"
SERVE = "host1 outrider replica serve /data"


class Page:
    """The page's blocks of commands, which must be run in their order."""

    def __init__(self, name: str, *hosts: Site) -> None:
        self.name, self.hosts = name, {host.name: host for host in hosts}
        self.blocks = [block for block in sessions.blocks(name) if block[1] != "text"]

    def run(self, heading: str, blocks: int = 1) -> None:
        """Runs the next blocks, which have this heading. A comment or a prompt names the hosts."""
        for _ in range(blocks):
            found, language, block = self.blocks.pop(0)
            assert found == heading, (found, block)
            if language == "console":
                with contextlib.ExitStack() as stack:
                    sessions.run_session(self.name, block,
                                         lambda name: stack.enter_context(self.hosts[name].shell()))
                continue

            before, *parts = re.split(r"^# on (\w+)\n", block, flags=re.MULTILINE)
            assert (language, before) == ("sh", ""), block
            for name, script in zip(parts[::2], parts[1::2]):
                self.hosts[name].sh(script)
        print(f"ran: {heading}", flush=True)


def start_postgres(host: Site, at: str = "/data") -> None:
    """Starts a server that listens only on a Unix socket, and waits for its recovery."""
    host.sh(f"runuser -u postgres -- {BIN}/pg_ctl start -t 200 -D {at}/db -o \"-h '' -k /tmp\" "
            "&>> /var/log/postgres.log")


def stop_postgres(host: Site, at: str = "/data") -> None:
    """Shuts it down cleanly."""
    host.sh(f"runuser -u postgres -- {BIN}/pg_ctl stop -t 200 -D {at}/db")


def commits(host: Site) -> int:
    """The number of pgbench's transactions, whose balances must add up."""
    *sums, count = host.sh(f'{BIN}/psql -Atc "{BALANCES}" {CLIENT}').split("|")
    assert len(set(sums)) == 1, sums
    return int(count)


def recovered(host: Site, at: str = "/data") -> int:
    """The commits in a database that was copied in use. It then takes 200 more."""
    host.sh(f"rm -f {at}/db/postmaster.pid")
    start_postgres(host, at)
    count = commits(host)
    host.sh(f"{BIN}/pgbench -n -t 200 {CLIENT}")
    assert commits(host) == count + 200
    stop_postgres(host, at)
    return count


def digest(host: Site) -> str:
    """A description of all files of the volume."""
    return host.sh(f"cd /data; {DIGEST}")


def begin(one: Site) -> None:
    """Makes the volume as the manual does, with a database under load and a large file."""
    one.sh(f"""outrider mkfs -L data -Q 0,10.0.0.1,7000 /dev/sdb
        echo VOLUME=LABEL=data > /etc/default/outrider
        systemctl enable --now outrider-server@0
        mkdir -p /data; outrider mount LABEL=data /data
        head -c {BALLAST_MIB}M /dev/urandom > /data/ballast
        install -d -m 700 -o postgres /data/db
        runuser -u postgres -- {BIN}/initdb --data-checksums /data/db""")
    start_postgres(one)
    one.sh(f"""{BIN}/pgbench -i -q -s 2 {CLIENT}
        setsid {BIN}/pgbench -n -c 4 -R 200 -T 1800 {CLIENT} &> /var/log/pgbench.log &""")


def updated(one: Site, two: Site) -> int:
    """Lets the timer fire, and returns the commits that the replica must then have."""
    before = commits(one)
    until("pgbench commits", lambda: commits(one) > before + 100)
    before = commits(one)
    two.sh(UPDATE)
    return before


def fail_over(page: Page, one: Site, two: Site) -> None:
    """The source is lost during an update, which is left waiting for it."""
    least = [updated(one, two) for _ in range(UPDATES)][-1]
    most = commits(one)
    one.sh("echo unsent > /data/late; head -c 32M /dev/urandom > /data/large; sync /data")
    two.sh("echo 'OPTIONS=--rate 1M' >> /etc/outrider-replica/data.conf")
    sent = two.traffic()
    two.sh(f"({UPDATE}) &")
    until("the update is in progress", lambda: two.traffic() > sent + 2 * MIB)
    one.lose_power()
    page.run("Fail over", 3)
    two.sh("sed -i /^OPTIONS/d /etc/outrider-replica/data.conf; test ! -e /data/late")
    found = recovered(two)
    assert least <= found <= most, (least, found, most)
    print(f"the promoted database adds up, with {found} commits; {least} were required")


def come_back(page: Page, one: Site, two: Site) -> None:
    """The old site saves its last changes, and follows without a full copy."""
    one.boot()
    one.sh("outrider mount LABEL=data /data")
    status = "outrider status --json /data || true"
    until("the dead client is gone", lambda: json.loads(one.sh(status))["leader"]["clients"] == 1)
    page.run("Come back")
    assert one.sh("tar -xOf /root/left.tar ./late") == "unsent"
    before = one.traffic()
    page.run("Come back")
    sent, used = one.traffic() - before, json.loads(two.sh("outrider df --json /data"))
    print(f"the old site follows after {sent / MIB:.1f} MiB, of a volume with "
          f"{(used['bytes'] - used['bytes_free']) / MIB:.0f} MiB in use")
    # Only the database has changed.
    assert sent < int(two.sh("du -sb /data/db").split()[0]) < BALLAST_MIB * MIB / 2
    one.sh("outrider replica verify /dev/sdb -- ssh host3 outrider replica serve /data")


def follow_page(srv: Path) -> None:
    """Runs every block of the page, and checks what it promises."""
    with sites(srv) as (one, two):
        for host, disk in (one, "sdb"), (one, "sde"), (two, "sdc"), (two, "sdd"):
            host.attach(disk, srv / disk, DISK_MIB)
        one.boot()
        two.boot()
        page = Page("protect/replicas.md", one, two)
        begin(one)
        page.run("Set it up", 4)
        two.sh("ssh data-source touch /root/escaped || true")
        one.sh("test ! -e /root/escaped")
        least = updated(one, two)
        page.run("Monitor it", 2)
        page.run("Rehearse")
        assert recovered(two, "/mnt") >= least
        page.run("Rehearse")
        fail_over(page, one, two)
        come_back(page, one, two)

        two.sh("echo last > /data/last")
        wanted = digest(two)
        page.run("Move without loss", 2)
        assert digest(one) == wanted
        count = recovered(one)
        two.sh(UPDATE)
        wanted = digest(one)

        one.sh("systemctl disable outrider-server@0")
        one.lose_power()
        del one.disks["sdb"]
        one.boot()
        page.run("Restore to a new array")
        assert digest(one) == wanted and recovered(one) == count + 200
        one.sh("sed -i s,/dev/sdb,/dev/sde, /root/.ssh/authorized_keys")
        two.sh("""outrider replica sync /dev/sdc --rebase -- ssh data-source
            outrider replica verify /dev/sdc -- ssh data-source""")
        one.sh("""outrider scrub --data --rate 1G /data; outrider umount /data
            systemctl stop outrider-server@0; outrider check --snapshots /dev/sde""")
        assert not page.blocks, page.blocks
        print("the moved and the restored volume have the same files, and check is clean")


def follow_history(srv: Path) -> None:
    """A tree and all its snapshots are deleted on the source, and return from the second site."""
    with sites(srv) as (one, two):
        one.attach("sdb", srv / "source", DISK_MIB)
        two.attach("sdc", srv / "xfs", 2 * DISK_MIB)
        one.boot()
        two.boot()
        two.sh("mkfs.xfs -q /dev/sdc; mkdir /replicas; mount /dev/sdc /replicas")
        begin(one)
        Page("protect/replicas.md", one, two).run("Set it up", 2)
        one.sh("""mkdir /data/projects; cp -a /etc/default /opt /data/projects
            outrider snapshot create /data monday""")
        contents = "cd /data/projects; find . -type f -exec cksum {} + | sort"
        wanted, least = one.sh(contents), commits(one)

        page = Page("protect/replica-history.md", one, two)
        page.run("Set it up")
        one.sh("rm -r /data/projects; outrider snapshot delete --wait /data monday")
        for _ in range(2):
            updated(one, two)
        two.sh("""outrider mount -o ro,snapshot /replicas/data /mnt
            test ! -e /mnt/projects -a ! -e /mnt/.snapshots/monday; outrider umount /mnt""")
        page.run("Restore files")
        assert wanted and one.sh(contents) == wanted

        page.run("Rehearse")
        updated(one, two)
        assert recovered(two, "/mnt") >= least
        page.run("Rehearse")
        assert not page.blocks, page.blocks
        print("the deleted tree is restored, and an update has run during a rehearsal")


def follow_pages(srv: Path) -> None:
    """Runs both pages, each on new hosts."""
    follow_history(srv)
    follow_page(srv)


class Cost(NamedTuple):
    """What a command has taken, and its output."""

    seconds: float
    traffic: int
    output: str


def cost(host: Site, script: str) -> Cost:
    """Measures a command."""
    sent, began = host.traffic(), time.monotonic()
    output = host.sh(script, 7200)
    return Cost(time.monotonic() - began, host.traffic() - sent, output)


def tell(text: str, is_met: bool | None = None) -> None:
    """Prints a result, and whether it meets its goal."""
    print(text + {None: "", True: ": met", False: ": MISSED"}[is_met], flush=True)


@contextlib.contextmanager
def source(srv: Path, name: str, fill: Callable[[Path], object]) -> Iterator[tuple[Site, Site]]:
    """Hosts with a volume that has no snapshot and no replica. It is made unless `srv` has it."""
    is_new = not (srv / name).exists()
    file = srv / (f"{name}.new" if is_new else name)
    with sites(srv) as (one, two):
        one.attach("sdb", file, 16384 if is_new else 0)
        one.boot()
        two.boot()
        if is_new:
            one.sh("outrider mkfs -f -O snapshots -Q 0,127.0.0.1,7000 /dev/sdb")
        one.sh("""echo VOLUME=/dev/sdb > /etc/default/outrider; systemctl start outrider-server@0
            mkdir -p /data; outrider mount /dev/sdb /data""")
        try:
            if is_new:
                fill(one.path("/data"))
                one.sh("sync /data")
                file.rename(srv / name)
            forget(one)
            yield one, two
        finally:
            (srv / "replica").unlink(missing_ok=True)
            one.sh("outrider umount /data; systemctl stop outrider-server@0")


def forget(one: Site) -> None:
    """Deletes the replica and its snapshot."""
    one.sh("""rm -f /srv/replica; for name in $(ls /data/.snapshots); do
        outrider snapshot delete --force --wait /data $name; done""")


def measure_files(srv: Path, count: int, has_rsync: bool) -> None:
    """Updates of a volume with files of 1,000 bytes, and its promotion."""
    def fill(top: Path) -> None:
        populate(top / "tree", range(count), b"x" * 1000)

    def update(options: str = "") -> Cost:
        return cost(two, f"command time -f %M -o /run/kib {SYNC} {options} -- ssh {SERVE} >&2\n"
                         "cat /run/kib")

    with source(srv, f"files-{count}", fill) as (one, two):
        first, rng = update("--create"), random.Random()
        tell(f"{count} files: first copy: {first.traffic / MIB:.0f} MiB, {first.seconds:.1f} s")
        idle, changed = [update() for _ in range(ROUNDS)], []
        tell("  no change: " + ", ".join(f"{it.traffic / KIB:.0f} KiB in {it.seconds:.2f} s"
                                         for it in idle) + "; goal 256 KiB",
             max(it.traffic for it in idle) <= 256 * KIB)
        for _ in range(ROUNDS):
            for number in rng.sample(range(count), min(count, 1000)):
                overwrite(one.path(f"/data/tree/{number // 1000}/{number}"), rng)
            changed.append(update())
        tell("  1,000 overwritten: "
             + ", ".join(f"{it.traffic / MIB:.1f} MiB in {it.seconds:.2f} s" for it in changed)
             + f"; mean {mean(it.traffic for it in changed) / MIB:.1f} MiB")
        peaks = [max(int(it.output) for it in each) / KIB for each in ([first], idle + changed)]
        tell(f"  memory: {peaks[0]:.0f} MiB for the first copy, {peaks[1]:.0f} MiB for updates; "
             "bound 257 MiB for these 16 GiB", max(peaks) <= 257)
        promote = cost(two, "outrider replica promote /srv/replica -Q 0,127.0.0.1,7000 --keep 1")
        tell(f"  promote --keep 1: {promote.seconds:.1f} s")
        if has_rsync:
            # The first run makes the copy, or finds it complete, and fills the caches.
            rsync = [cost(two, f"rsync -ai host1:/data/tree/ /srv/copy-{count}/ | wc -l")
                     for _ in range(2)][-1]
            assert rsync.output == "0", rsync
            ratio = rsync.seconds / median(it.seconds for it in idle)
            tell(f"  rsync -a, no change: {rsync.traffic / KIB:.0f} KiB in {rsync.seconds:.1f} s, "
                 f"{ratio:.0f} times the median update; goal 20", ratio >= 20)


def measure_image(srv: Path, mib: int) -> None:
    """First copies of a volume with one large file, and updates after small writes to it."""
    def fill(top: Path) -> None:
        with (top / "image").open("wb") as image:
            image.writelines(os.urandom(MIB) for _ in range(mib))

    with source(srv, f"image-{mib}", fill) as (one, two):
        delayed = "ssh -o 'ProxyCommand python3 /opt/delay.py %h %p 50'"
        for link, ssh in ("no delay", "ssh"), ("a round trip of 50 ms", delayed):
            rates = []
            for _ in range(3):
                forget(one)
                plain = cost(two, f"{ssh} host1 dd if=/data/image bs=1M iflag=direct | "
                                  "dd of=/srv/plain bs=1M iflag=fullblock oflag=direct conv=fsync")
                (srv / "plain").unlink()
                ours = cost(two, f"{SYNC} --create -- {ssh} {SERVE}")
                rates.append((plain.seconds / ours.seconds, mib / ours.seconds))
            ratio, rate = sorted(rates)[1]
            tell(f"first copy of {mib} MiB, {link}: {rate:.0f} MiB/s, {ratio:.2f} of dd; goal 0.7",
                 ratio >= 0.7)
        for writes in 100, 1000, 1000:
            with one.path("/data/image").open("r+b", buffering=0) as image:
                for block in random.sample(range(mib * 256), writes):
                    os.pwrite(image.fileno(), os.urandom(4 * KIB), block * 4 * KIB)
            sent, goal = cost(two, f"{SYNC} -- ssh {SERVE}").traffic / KIB, writes * 6 + KIB
            tell(f"{writes} scattered writes of 4 KiB: {sent:.0f} KiB; goal {goal} KiB",
                 sent <= goal)


def numbers(srv: Path) -> None:
    """Traffic is that of the link, in both directions, with the overhead of ssh and TCP."""
    measure_image(srv, 1024 // SHRINK)
    measure_files(srv, 10**5 // SHRINK, has_rsync=False)
    measure_files(srv, 10**6 // SHRINK, has_rsync=True)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["numbers", kept]:
            numbers(Path(kept).resolve())
        case ["page" | "numbers" as mode]:
            with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch:
                (follow_pages if mode == "page" else numbers)(Path(scratch))
        case _:
            sys.exit(__doc__)
