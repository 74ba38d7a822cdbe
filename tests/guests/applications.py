"""The services of docs/services/file-servers.md on top of a volume, while their host fails.

Each incident cuts the power of the service's host, confirms that fence as a cluster manager would,
and continues on the other host. All that the service has synced must be there.
"""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

from guest import Guest, Job, until
from hosts import MOUNT, Cluster, Result, Stopwatch, each
from image import INSIDE
from incidents import BUILD, POSTGRES, Incident, Workload, report, require

MANUAL = Path(__file__).resolve().parents[2] / "docs/services/file-servers.md"
# The address that moves with a file server.
FLOATING = "10.77.0.100"
SERVE_NFS = f"systemctl start nfs-server; ip address add {FLOATING}/24 dev eth0"
Failover = Callable[[], None]
Service = Callable[[Guest, Guest, Failover], Result]


def with_failure(service: Service[Result], cluster: Cluster, mkfs: str = "") -> Result:
    """Runs a service with its host, the other host, and the function that fails the first."""
    cluster.create_volume(f"--recovery-ms 11000 {mkfs}")
    victim, other = cluster.choose(leader=True)

    def fail() -> None:
        mounts = cluster.status(other)["leader"]["mounts"]
        client = next(mount for mount in mounts if mount["host_name"] == victim.name)["client"]
        victim.power_off()
        until("it is fenced", lambda: other.attempt(f"outrider fenced {MOUNT} {client}")[0] == 0)

    result = service(victim, other, fail)
    victim.reboot()
    return result


def manual_file(path: str) -> str:
    """A file of the manual, with the guests' network in place of its own."""
    text = re.findall(rf"# {re.escape(path)}\n(.*?)\n(?:\n# /|```)", MANUAL.read_text(), re.S)
    return f"{text[0]}\n".replace("10.0.0.", "10.77.0.")


def configure(host: Guest, *paths: str) -> None:
    """Installs these files of the manual."""
    for path in paths:
        host.sh(f"mkdir -p {Path(path).parent}; cat > {path}", manual_file(path).encode())


def await_lines(job: Job, word: str, count: int) -> None:
    """Waits until a job has said the word so many more times."""
    goal = len(job.said(word)) + count
    until(f"a program says {word}", lambda: job.ended or len(job.said(word)) >= goal)
    require(not job.ended, f"a program has failed: {job.output[-5:]}")


def counting(host: Guest, command: str) -> Job:
    """Repeats a command with $n from 1 on, and says `done` after each success."""
    return Job(host, f"bash -c 'for ((n = 1; ; n++)); do {command} || exit; echo done $n; done'")


def can_lock(host: Guest, path: str) -> bool:
    """Whether a new process gets an exclusive fcntl lock on the file."""
    lock = f"import fcntl; fcntl.lockf(open('{path}', 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    status, output = host.attempt(f'python3 -c "{lock}"')
    require(status == 0 or re.search(r"Errno 1[13]\]", output), output)
    return status == 0


def postgres(victim: Guest, other: Guest, fail: Failover) -> None:
    """PostgreSQL moves to the other host, and recovers there."""
    victim.sh(POSTGRES.replace("| tar -C pg -x", "| tar -C pg -x; sync pg"))
    programs = victim.sh("echo /usr/lib/postgresql/*/bin")
    psql = f"{programs}/psql -U postgres -qAtc"
    inserts = counting(victim, f'{psql} "INSERT INTO numbers (count) VALUES ($n)"')
    await_lines(inserts, "done", 20)
    fail()
    control = f"cd /; runuser -u postgres -- {programs}/pg_ctl -t 250 -D {MOUNT}/pg"
    other.sh(f"{control} -l /tmp/postgres.log start")
    count = len(inserts.said("done"))
    found = int(other.sh(f"{psql} 'SELECT count(*) FROM numbers WHERE count <= {count}'"))
    require(found == count, f"{found} of {count} commits are left")
    other.sh(f"{control} stop; {programs}/pg_checksums -D {MOUNT}/pg")
    print(f"  all {count} commits are there, and the checksums are valid")


def start_nfs(victim: Guest, other: Guest) -> None:
    """Starts the kernel's NFS server on the victim, and mounts it at /mnt on the other host."""
    for host in victim, other:
        configure(host, "/etc/exports", "/etc/nfs.conf.d/outrider.conf", "/etc/sysctl.d/nfs.conf")
        configure(host, "/etc/systemd/system/nfs-server.service.d/scope.conf")
        host.sh(f"""systemctl daemon-reload; sysctl -p /etc/sysctl.d/nfs.conf
            mkdir -p {MOUNT}/export/made {MOUNT}/nfs""")
    victim.sh(f"sync {MOUNT}/export; {SERVE_NFS}")
    other.sh(f"mount -t nfs4 -o timeo=100 {FLOATING}:/ /mnt")


def stop_nfs(host: Guest) -> None:
    """Stops the client, and the server that has moved to its host."""
    until("the client has unmounted", lambda: host.attempt("umount /mnt")[0] == 0)
    host.sh(f"systemctl stop nfs-server nfsdcld; ip address del {FLOATING}/24 dev eth0")


def nfs(victim: Guest, other: Guest, fail: Failover) -> None:
    """The kernel's NFS server moves, while a client holds a lock, writes and makes directories."""
    start_nfs(victim, other)
    other.sh("echo > /mnt/lock; : > /mnt/log")
    holder = Job(other, "flock -F /mnt/lock sh -c 'echo holds it; exec sleep 3600'")
    until("the client holds its lock", lambda: holder.said("holds"))
    append = "echo $n | dd of=/mnt/log oflag=append conv=notrunc,fsync status=none"
    writing, lock = counting(other, append), f"{MOUNT}/export/lock"
    require(not can_lock(other, lock), "the NFS client's lock does not hold on the other host")
    making = counting(other, "mkdir /mnt/made/$n")
    await_lines(writing, "done", 20)
    watch = Stopwatch()
    fail()
    other.sh(SERVE_NFS)
    await_lines(writing, "done", 5)
    report("the client writes again after", watch())
    require(not can_lock(other, lock), "the NFS client has not reclaimed its lock")
    for job in making, writing, holder:
        job.stop()
    stop_nfs(other)
    written, made = writing.said("done"), set(making.said("done"))
    found = other.sh(f"cat {MOUNT}/export/log").split()
    require(found[: len(written)] == written, f"of {len(written)} lines the log has {found}")
    lost = made - set(other.sh(f"ls {MOUNT}/export/made").split())
    require(not lost, f"these directories are lost: {sorted(lost)}")
    print(f"  all {len(written)} writes and {len(made)} directories are there")


def nfs_snapshots(cluster: Cluster) -> None:
    """An NFS client reads files, and snapshots that come and go, also after a failover."""
    with_failure(read_nfs_snapshots, cluster, "-O snapshots")


def read_nfs_snapshots(victim: Guest, other: Guest, fail: Failover) -> None:
    """The steps of that incident. The client's host takes the snapshots, through its own mount."""
    start_nfs(victim, other)

    def snapshot(name: str, text: str, options: str = "--public") -> None:
        other.sh(f"""echo {text} > /mnt/made/file
            outrider snapshot create {MOUNT} {name} --at {MOUNT}/export {options}""")

    def await_output(script: str, wanted: str) -> None:
        # The client caches the attributes of a directory for up to a minute.
        until(f"`{script}` prints {wanted}", lambda: other.attempt(script)[1] == wanted, 120)

    def await_snapshots(**texts: str) -> None:
        await_output("ls /mnt/.snapshots", "\n".join(texts))
        for name, text in texts.items():
            await_output(f"cat /mnt/.snapshots/{name}/made/file", text)

    snapshot("a", "one")
    snapshot("b", "two")
    other.sh("echo live > /mnt/made/file")
    await_snapshots(a="one", b="two")
    require(other.sh("cat /mnt/made/file") == "live", "the live file has the text of a snapshot")
    found = other.sh("cd /mnt/.snapshots; find . -type f | sort").split()
    require(found == ["./a/made/file", "./b/made/file"], f"find prints {found}")
    status, output = other.attempt("echo x > /mnt/.snapshots/a/made/file")
    require(status != 0 and "Read-only" in output, f"a write to a snapshot: {output}")
    other.sh(f"outrider snapshot delete {MOUNT} a; outrider snapshot delete {MOUNT} b")
    snapshot("b", "three")
    await_snapshots(b="three")
    snapshot("private", "secret", "--private")
    snapshot("c", "four")
    await_snapshots(b="three", c="four")
    status, output = other.attempt("cat /mnt/.snapshots/private/made/file")
    require(status != 0, f"the client reads a private snapshot: {output}")
    fail()
    other.sh(SERVE_NFS)
    await_snapshots(b="three", c="four")
    stop_nfs(other)
    print("  the client has read each public snapshot, through both servers, and no private one")


def lost_nfs_steps(victim: Guest, other: Guest, fail: Failover) -> int:
    """Fails the NFS server under changes of metadata, and counts the acknowledged ones it loses."""
    start_nfs(victim, other)
    other.put(INSIDE / "steps.py", "/usr/local/bin/steps")
    # An idle mount syncs by itself, even between the steps of a slow client. These appends keep it
    # busy.
    busy = Job(victim, f"sh -c 'while echo >> {MOUNT}/busy; do :; done'")
    steps = Job(other, "steps run /mnt/made")
    await_lines(steps, "done", 30)
    require(not busy.ended, f"the appends have failed: {busy.output}")
    fail()
    # No server runs yet, so the client cannot have repeated a step.
    found = int(other.sh(f"steps count {MOUNT}/export/made"))
    require(not steps.ended, f"the client has failed: {steps.output[-5:]}")
    acknowledged = len(steps.said("done"))
    print(f"  {acknowledged} steps were acknowledged, and the other host has {found}")
    require(found <= acknowledged + 1, "more than one step was in flight")
    other.sh(SERVE_NFS)
    steps.stop()
    stop_nfs(other)
    return max(0, acknowledged - found)


def nfs_metadata(cluster: Cluster) -> None:
    """No acknowledged step is lost."""
    lost = with_failure(lost_nfs_steps, cluster)
    require(not lost, f"{lost} acknowledged steps are lost")


def samba(victim: Guest, other: Guest, fail: Failover) -> None:
    """Both hosts serve one share under CTDB, whose cluster lock is on the volume."""
    def start(host: Guest) -> None:
        configure(host, "/etc/ctdb/ctdb.conf", "/etc/ctdb/nodes", "/etc/samba/smb.conf")
        host.sh("id user || useradd -u 2000 user; systemctl start ctdb")
        until("CTDB is healthy", lambda: host.attempt("ctdb nodestatus")[0] == 0)
        host.sh("systemctl start smbd")

    victim.sh(f"install -d -o 2000 {MOUNT}/share")
    each(start, [victim, other])
    victim.sh("smbpasswd -as user", b"test\ntest\n")
    # Each host is the client of its own server, so the client fails with it.
    for host in victim, other:
        host.sh(f"mount -t cifs -o user=user,pass=test //{host.addresses['cluster']}/share /mnt")
    lost, kept = Workload(victim, "/mnt/lost"), Workload(other, "/mnt/kept")
    require(not can_lock(other, "/mnt/lost/lock"), "a lock does not hold on the other server")
    lost.verify(other)
    watch = Stopwatch()
    fail()
    until("the dead client's lock is free", lambda: can_lock(other, "/mnt/lost/lock"))
    report("the dead client's lock is free after", watch())
    kept.require_progress()
    kept.stop()
    for load in lost, kept:
        load.verify(other)
    other.sh("umount /mnt; systemctl stop smbd ctdb")


def maildir(victim: Guest, other: Guest, fail: Failover) -> None:
    """Dovecot delivers into one Maildir on both hosts."""
    victim.sh(f"install -d -o mail -g mail {MOUNT}/mail")
    as_user = f"setpriv --reuid=mail --regid=mail --clear-groups env USER=mail HOME={MOUNT}/mail"
    jobs = {}
    for host in victim, other:
        configure(host, "/etc/dovecot/local.conf")
        host.sh("printf 'log_path = /dev/stderr\\nssl = no\\nstats_writer_socket_path =\\n' "
                ">> /etc/dovecot/local.conf")
        message = f'printf "Subject: {host.name}-$n\\n\\ntext\\n"'
        jobs[host.name] = counting(host, f"{message} | {as_user} /usr/lib/dovecot/dovecot-lda")
    await_lines(jobs[victim.name], "done", 15)
    fail()
    await_lines(jobs[other.name], "done", 5)
    jobs[other.name].stop()
    until("the last delivery has ended", lambda: other.attempt("pgrep -u mail")[0] == 1)
    listed = other.sh(f"{as_user} doveadm fetch hdr.subject all").split()
    sent = [f"{name}-{number}" for name, job in jobs.items() for number in job.said("done")]
    wrong = [subject for subject in sent if listed.count(subject) != 1]
    require(not wrong, f"these messages are lost or doubled: {wrong}")
    errors = [line for job in jobs.values() for line in job.output if "Error" in line]
    require(not errors, f"Dovecot has logged: {errors[:3]}")
    print(f"  each of {len(sent)} delivered messages is there once")


# A root with dpkg and a C compiler, and two versions of a package.
CHROOT = f"""mkdir {MOUNT}/root; cd {MOUNT}/root; mkdir -p tmp dev var/lib/dpkg/{{info,updates}}
programs="$(which sh rm tar diff dpkg dpkg-{{deb,split}} start-stop-daemon make gcc as ld)
    $(gcc -print-prog-name=cc1) $(gcc -print-prog-name=collect2)"
ln -s usr/{{bin,sbin,lib,lib64}} .; mkdir -p usr/{{bin,sbin,lib,lib64,include}}
cp -L --parents $programs $(ldd $programs | grep -o '/[^ ]* (' | tr -d '(' | sort -u) \\
    /sbin/ldconfig /usr/lib/gcc/*/*/{{crt*.o,libgcc*,liblto*}} \\
    /usr/lib/*/{{*crt?.o,libc.so,libc_nonshared.a,libgcc_s.so.1}} .
ln -s gcc usr/bin/cc
mkdir -p /tmp/package/{{DEBIAN,opt}}
for version in 0 1; do
    printf 'Package: test\\nVersion: %s\\nArchitecture: all\\nMaintainer: -\\nDescription: -\\n' \\
        $version > /tmp/package/DEBIAN/control
    for n in $(seq 40); do echo $version $n > /tmp/package/opt/$n; done
    dpkg-deb -Znone -b /tmp/package $version.deb
done
{BUILD}; mv {MOUNT}/build {MOUNT}/root; sync {MOUNT}/root"""


def chroot(victim: Guest, other: Guest, fail: Failover) -> None:
    """dpkg and a build run in a root on the volume, and are completed on the other host."""
    victim.sh(CHROOT)
    inside = f"chroot {MOUNT}/root"
    build = f"{inside} make -BsC /build && {inside} /build/main"
    installs = counting(victim, f"{inside} dpkg -i /$((n % 2)).deb")
    await_lines(counting(victim, build), "done", 1)
    await_lines(installs, "done", 2)
    await_lines(installs, "Unpacking", 1)
    fail()
    # Each file is whole, in one version or the other.
    other.sh(f"cd {MOUNT}/root/opt; for n in $(seq 40); do grep -qx \"[01] $n\" $n; done")
    other.sh(f"{inside} dpkg -i /1.deb; {build}")
    problems = other.sh(f"{inside} dpkg --audit; {inside} dpkg --verify")
    require(not problems, f"dpkg reports: {problems}")
    print("  dpkg has completed the interrupted upgrade, and the build works")


SERVICES = {
    service.__name__: Incident(partial(with_failure, service))
    for service in (postgres, samba, maildir, chroot)
} | {
    "nfs": Incident(partial(with_failure, nfs)),
    "nfs-snapshots": Incident(nfs_snapshots),
    "nfs-metadata": Incident(nfs_metadata),
}
