"""Upgrades of a volume in use by the Debian package, as docs/operate/upgrade.md describes them."""

import json
from pathlib import Path

from guest import Guest, Job, until
from hosts import MOUNT, PACKAGE, Cluster, each
from incidents import BUILD, POSTGRES, WORK, Incident, Workload, mount_pid, report, require

OLD_PACKAGE = "/root/old.deb"
PGBENCH = "pgbench -U postgres -n -f /tmp/sql -c 2 -R 2 -T 3600 -P 1 postgres"


class Programs:
    """PostgreSQL under pgbench, and a build that repeats, on one host."""

    def __init__(self, host: Guest) -> None:
        """Starts them, and waits until they work."""
        self.host = host
        host.sh(POSTGRES)
        host.sh(BUILD)
        loop = f"cd {MOUNT}/build; while make -Bs && ./main; do echo built it; done"
        self.build, self.bench = Job(host, f"sh -c '{loop}'"), Job(host, PGBENCH)
        self.require_progress()

    def require_progress(self) -> None:
        """Requires that both go on without an error."""
        for job, word in (self.build, "built"), (self.bench, "progress:"):
            before = len(job.said(word))
            until(f"a program says {word}", lambda: job.ended or len(job.said(word)) > before)
            require(not job.ended, f"a program has failed: {job.output[-3:]}")

    def stop(self) -> None:
        """Ends them. PostgreSQL must have logged no error, and its checksums must be valid."""
        self.bench.stop()
        self.build.stop()
        pattern = "ERROR|PANIC|could not (read|write|fsync|open)"
        errors = self.host.attempt(f"grep -E '{pattern}' {MOUNT}/pg/log")
        require(errors[0] == 1, f"PostgreSQL has logged: {errors[1]}")
        stop = f"runuser -u postgres -- /usr/lib/postgresql/*/bin/pg_ctl -t 250 -D {MOUNT}/pg stop"
        self.host.sh(f"cd /; {stop}; timeout 60 sh -c 'while pgrep -x make; do sleep 1; done'")
        self.host.sh(f"/usr/lib/postgresql/*/bin/pg_checksums -D {MOUNT}/pg")


def reload(host: Guest, command: str) -> None:
    """Runs a command, after which the host's mount must run the installed program."""
    for line in host.sh(command).splitlines():
        if "reload" in line:
            print(" ", line)
    program = host.sh(f"readlink /proc/{mount_pid(host)}/exe")
    require(program == "/usr/bin/outrider", f"the mount still runs {program}")


def reinstall(cluster: Cluster) -> None:
    """One host installs the package again, and reloads its mount twice more."""
    cluster.create_volume()
    host, other = cluster.choose(leader=False)
    programs, load = Programs(host), Workload(host)
    report("the longest wait of a reader before", float(load.reader.said("waited")[-1]))
    for command in f"dpkg -i {PACKAGE}", f"outrider reload {MOUNT}", f"outrider reload {MOUNT}":
        reload(host, command)
        programs.require_progress()
    report("the longest wait of a reader in 3 reloads", float(load.reader.said("waited")[-1]), 2)
    load.require_progress()
    load.stop()
    programs.stop()
    load.verify(other)


def versions(cluster: Cluster) -> list[str]:
    """The versions of the leader and of all mounts, once all nodes are back."""
    host = cluster.hosts[0]
    found: list[str] = []

    def is_whole() -> bool:
        status = cluster.status(host)
        if status["state"] != "healthy":
            return False
        found[:] = [node["version"] for node in [status["leader"], *status["leader"]["mounts"]]]
        servers = json.loads(host.sh(f"outrider servers list --json {cluster.device}"))["servers"]
        return all(found) and all(it["state"] in ("leader", "standby") for it in servers)

    until("the volume is healthy, and all servers run", is_whole)
    return found


def upgrade_from(package: Path, cluster: Cluster) -> None:
    """A cluster of an older package is upgraded one host at a time. All mounts stay in use."""
    each(lambda host: host.put(package, OLD_PACKAGE), cluster.hosts)
    each(lambda host: host.sh(f"dpkg -i {OLD_PACKAGE}"), cluster.hosts)
    new = cluster.hosts[0].sh(f"dpkg-deb --field {PACKAGE} Version")
    cluster.create_volume()
    programs = Programs(cluster.hosts[0])
    loads = [Workload(host, f"{WORK}{host.number}") for host in cluster.hosts]
    print("  the leader and the mounts run", *(found := versions(cluster)))
    require(new not in found, f"{package} is not older than {new}")
    for host in cluster.hosts:
        reload(host, f"dpkg -i {PACKAGE}")
        host.sh(f"systemctl restart outrider-server@{host.number - 1}")
        print(f"  after the upgrade of {host.name}:", *(found := versions(cluster)), flush=True)
        programs.require_progress()
        each(Workload.require_progress, loads)
    require(set(found) == {new}, f"not all nodes run {new}")
    cluster.hosts[0].sh(f"outrider enable wire-encryption {MOUNT}")
    each(Workload.require_progress, loads)
    waits = [float(load.reader.said("waited")[-1]) for load in loads]
    report("the longest wait of a reader", max(waits))
    each(Workload.stop, loads)
    programs.stop()
    for load, other in zip(loads, cluster.hosts[1:] + cluster.hosts):
        load.verify(other)


UPGRADES = {"upgrade": Incident(reinstall)}
