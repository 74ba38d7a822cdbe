"""PostgreSQL follows a drain to the other node, with its data."""

from pathlib import Path

from api import Object
from commands import expect, expect_equal, run, wait
from pods import Pod, create_claim, create_stateful_pod, drain, pod_spec
from release import Release


def programs() -> Path:
    return max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).parent


def server_spec(claim: str, node: str | None) -> Object:
    """A pod that serves the claim's database, which it creates if there is none."""
    spec = pod_spec(claim, node, runAsUser=999, fsGroup=999)
    start = f"""[ -e /data/db ] || {programs()}/initdb --data-checksums /data/db
        exec {programs()}/postgres -D /data/db -k /dev/shm -c listen_addresses="""
    spec["containers"][0]["command"] = ["sh", "-ec", start]
    return spec


def sql(pod: Pod, statement: str) -> str:
    wait("PostgreSQL", lambda: pod.sh(f"{programs()}/pg_isready -h /dev/shm"), interval=1)
    return pod.sh(f"{programs()}/psql -h /dev/shm -Atc '{statement}'")


def check(release: Release) -> None:
    release.ensure()
    create_claim("database", "1Gi", accessModes=["ReadWriteOncePod"])
    pod = create_stateful_pod("postgres", server_spec("database", None))
    sql(pod, "create table hashes as select n, md5(n::text) from generate_series(1, 100000) n")
    before = pod.node()
    drain(before)
    intact = sql(pod, "select count(distinct n) from hashes where md5 = md5(n::text)")
    expect(pod.node() != before, "the pod has not moved")
    expect_equal("intact rows", intact, "100000")
    expect_equal("a change", sql(pod, "delete from hashes where n <= 10"), "DELETE 10")
    run("kubectl", "uncordon", before)
