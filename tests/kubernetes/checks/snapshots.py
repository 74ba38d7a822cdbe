"""Clones of claims, and VolumeSnapshots with a script in the place of the snapshot controller."""

import re
import sys
import time
from pathlib import Path

import api
import pods
import volume_snapshots
from api import CLAIMS, CONTENTS, SNAPSHOT_API, SNAPSHOTS
from checks import postgres
from checks.numbers import report
from checks.upgrades import change
from cluster import Node
from commands import HERE, expect, expect_equal, expect_refusal, run, wait
from pods import MOUNT, Pod, create_claim, create_pod, is_bound, pod_spec, request_claim
from release import Release, driver, helm, kubectl, own_pods
from snapshot_controller import CLAIM_FINALIZER
from volume_snapshots import Snapshot, create_content, request_snapshot, take, trees

MIB = 1 << 20
# The data in the claim of `1G`, and the most that a clone of it may take.
DATA_MIB, CLONE_MAX_MIB = 256, 16
# The space that may stay in use at the end, since the volume's metadata varies in size.
MARGIN_MIB = 16
# The files of the long walk. From 10,000, the controller leaves a worker free for other claims.
FILES = 20_000
# The two claims that are cloned and restored, with their sizes.
SIZES = {"full": "16Mi", "decimal": "1G"}
PER_CLAIM = 3
# A part of the controller's log.
NO_CRDS = "volumesnapshotcontents is missing"


def check(release: Release) -> None:
    release.discard()
    release.install("format=true,storageClass.parameters.trashTime=0s")
    release.wait_ready()
    change(f"snapshots.enabled=true,snapshots.perClaim={PER_CLAIM}", "--wait")
    release.wait_ready()
    controller, node = controller_container(), release.cluster.nodes[0]
    free = free_mib(node)

    expect_refusal("install the CRDs", change, "snapshots.class=true")
    sources = fill_sources()
    expect(free - free_mib(node) > DATA_MIB - CLONE_MAX_MIB, "the free space does not show writes")
    check_copies(node, sources, "clone")
    check_rename(node)
    expect_equal("lines about missing CRDs", controller_log().count(NO_CRDS), 1)
    if release.snapshot_crds:
        check_with_crds(release, release.snapshot_crds, sources, free)
    else:
        print("  VolumeSnapshots are not checked: that needs --snapshot-crds")
        pods.delete_all()
        check_nothing_remains(node, free)
    expect_equal("the controller's container", controller_container(), controller)
    if release.snapshot_crds:
        check_uninstall(release)
        run("kubectl", "delete", *crd_options(release.snapshot_crds))
    # The volume has features that earlier releases refuse.
    release.discard()


def check_with_crds(release: Release, crds: Path, sources: dict[str, Pod], free: float) -> None:
    run("kubectl", "create", *crd_options(crds))
    run("kubectl", "wait", "--for=condition=Established", *crd_options(crds))
    script = HERE / "snapshot_controller.py"
    process = release.cluster.spawn("snapshot-controller", sys.executable, "-B", script)
    change("snapshots.class=true", "--wait")
    node = release.cluster.nodes[0]
    check_copies(node, sources, "restore")
    check_foreign(Snapshot("full"))
    check_velero(node, sources["full"])
    check_postgres()
    check_long_walk(node)
    check_limit()
    check_finalizers()
    expect_equal("lines about missing CRDs", controller_log().count(NO_CRDS), 1)
    volume_snapshots.delete_all()
    pods.delete_all()
    check_nothing_remains(node, free)
    process.terminate()
    process.wait(60)


def crd_options(directory: Path) -> list[str]:
    return [f"--filename={it}" for it in directory.glob(f"{api.SNAPSHOT_GROUP}_*.yaml")]


def controller_container() -> str:
    wait("the end of the earlier controller", lambda: len(own_pods("controller")) == 1)
    [pod] = own_pods("controller")
    return str(pod["status"]["containerStatuses"][0]["containerID"])


def controller_log() -> str:
    return kubectl("logs", "deploy/outrider-controller")


def wait_event(name: str, reason: str, text: str) -> None:
    wait(f"an event of {name} with {text!r}", lambda: text in api.warnings(name, reason), 30)


def free_mib(node: Node) -> float:
    return int(node.sh(f"sync -f {MOUNT}; echo $(($(stat -f -c '%f * %S' {MOUNT})))")) / MIB


def digest(pod: Pod) -> str:
    """Of the files' names, sizes, owners, modes, times and data."""
    files = "stat -c '%n %s %u:%g %a %Y' /data/*; for f in /data/*; do dd if=$f bs=1M; done"
    return pod.sh(f"({files}) | md5sum")


def append(pod: Pod, block: str, count: int) -> None:
    pod.sh(f"dd if=/dev/zero bs={block} count={count} conv=fsync >>/data/more")


def fill_sources() -> dict[str, Pod]:
    """Creates the claims of `SIZES`, with a pod for each."""
    for name, size in SIZES.items():
        create_claim(name, size)
    sources = {name: create_pod(name, pod_spec(name, "n1")) for name in SIZES}
    for name, count in ("full", 15), ("decimal", DATA_MIB):
        sources[name].sh(
            f"""dd if=/dev/urandom of=/data/file bs=1M count={count} conv=fsync
            chown 1000:2000 /data/file; chmod 640 /data/file"""
        )
    expect_refusal("quota exceeded", append, sources["full"], "4k", 512)
    expect_equal("free blocks of the full claim", sources["full"].sh("stat -f -c %a /data"), "0")
    return sources


def check_copies(node: Node, sources: dict[str, Pod], verb: str) -> None:
    """Each `clone` or `restore` has its source's files and limit, and shares its blocks."""
    free = free_mib(node)
    for name, size in SIZES.items():
        source = {"kind": "PersistentVolumeClaim", "name": name}
        if verb == "restore":
            source = take(name, name).ready().source()
        create_claim(f"{name}-{verb}", size, dataSource=source)
        request_claim(f"{name}-{verb}-small", "15Mi", dataSource=source)
    taken = free - free_mib(node)
    print(f"  the {verb}s of {DATA_MIB + 16} MiB took {taken:.1f} MiB")
    expect(taken < CLONE_MAX_MIB, "file data was copied")

    copies = {it: create_pod(f"{it}-{verb}", pod_spec(f"{it}-{verb}", "n2")) for it in SIZES}
    for name, copy in copies.items():
        files, small = digest(sources[name]), f"{copy.name}-small"
        expect_equal(f"the files of {copy.name}", digest(copy), files)
        expect_equal(f"the size of {copy.name}", copy.capacity(), sources[name].capacity())
        # With the data, each is less than 1 MiB beyond the limit.
        beyond = ("4k", 1) if name == "full" else ("1M", 10**9 // MIB + 1 - DATA_MIB)
        expect_refusal("quota exceeded", append, copy, *beyond)
        copy.sh("rm /data/more; echo changed | dd of=/data/file conv=notrunc,fsync")
        expect_equal(f"the files of {name} after a change", digest(sources[name]), files)
        wait_event(small, "ProvisioningFailed", f"{copy.capacity()} bytes")
        expect(not is_bound(small), f"{small} is smaller than its source, but bound")
        run("kubectl", "delete", f"pod/{copy.name}", f"pvc/{copy.name}", f"pvc/{small}")
    wait("the space of the copies", lambda: free - free_mib(node) < CLONE_MAX_MIB, interval=1)


def check_rename(node: Node) -> None:
    """Each source is deleted as soon as its clone is accepted. The second must wait for its
    temporary snapshot, because that of the first was only just taken."""
    names = "first", "second"
    for name in names:
        create_claim(f"{name}-old")
        node.sh(f"echo {name} >{pods.directory_of(f'{name}-old')}/file")

    for name in names:
        request_claim(name, dataSource={"kind": "PersistentVolumeClaim", "name": f"{name}-old"})
        tree = f"claims/pvc-{api.get(f'{CLAIMS}/{name}')['metadata']['uid']}"
        is_accepted = f"[ -e building/{tree} ] || [ -e {tree} ]"
        node.sh(f"cd {MOUNT}/kubernetes; until {is_accepted}; do sleep 0.1; done")
        api.request("DELETE", f"{CLAIMS}/{name}-old")

    for name in names:
        wait(f"the claim {name}", lambda: is_bound(name))
        expect_equal("the renamed file", node.sh(f"cat {pods.directory_of(name)}/file"), name)
        api.request("DELETE", f"{CLAIMS}/{name}")


def check_foreign(original: Snapshot) -> None:
    """A tenant copies a VolumeSnapshot of another namespace, with its name and its status."""
    run("kubectl", "create", "namespace", "other")
    snapshots, status = f"{SNAPSHOT_API}/namespaces/other/volumesnapshots", original.status()
    spec = {"source": {"volumeSnapshotContentName": status["boundVolumeSnapshotContentName"]}}
    api.create_snapshot_object(snapshots, "VolumeSnapshot", {"name": original.name}, spec)
    api.request("PATCH", f"{snapshots}/{original.name}/status", {"status": status})
    claims = "namespaces/other/persistentvolumeclaims"
    claim = pods.claim_spec("64Mi", dataSource=original.source())
    api.request("POST", claims, {"metadata": {"name": "foreign"}, "spec": claim})
    wait_event("foreign", "ProvisioningFailed", "not bound to it")
    expect_equal("the foreign claim", api.get(f"{claims}/foreign")["status"]["phase"], "Pending")
    run("kubectl", "delete", "namespace", "other")


def retain(snapshot: Snapshot) -> str:
    """Deletes both objects of a snapshot, as Velero does after a backup. Returns its handle."""
    content = snapshot.ready().content()
    name = content["metadata"]["name"]
    api.request("PATCH", f"{CONTENTS}/{name}", {"spec": {"deletionPolicy": "Retain"}})
    run("kubectl", "delete", "volumesnapshot", snapshot.name)
    run("kubectl", "delete", "volumesnapshotcontent", name)
    return str(content["status"]["snapshotHandle"])


def check_velero(node: Node, source: Pod) -> None:
    """A backup keeps only the handle, by which it is later restored and deleted."""
    backup, files = take("backup", source.name).ready(), digest(source)
    uid = backup.content()["spec"]["volumeSnapshotRef"]["uid"]
    uuid = api.get("namespaces/outrider/configmaps/outrider-volume")["data"]["uuid"]
    tree, handle = f"snapshot-{uid}", retain(backup)
    expect_equal("the handle", handle, f"{uuid}@{tree}")
    # The source no longer has the backup's files.
    source.sh("rm /data/more")
    row = {"CLAIM": f"default/{source.name}", "BYTES": str(16 * MIB), "CONTENTS": "-"}
    expect_equal("the tree's row", {key: trees()[tree][key] for key in row}, row)

    create_content("imported", handle, "Retain")
    imported = request_snapshot("imported", {"volumeSnapshotContentName": "imported"}).ready()
    expect_equal("the tree's contents", trees()[tree]["CONTENTS"], "imported")
    expect_refusal("--force", driver, "snapshots", "delete", tree)
    create_claim("imported", "16Mi", dataSource=imported.source())
    retain(imported)
    node.sh(f"test -s {MOUNT}/kubernetes/snapshots/{tree}/data/file")

    create_content("expired", handle, "Delete")
    api.request("DELETE", f"{CONTENTS}/expired")
    wait("the deletion of the backup", lambda: tree not in trees(), interval=1)
    restored = create_pod("imported", pod_spec("imported", "n2"))
    expect_equal("the files of the deleted backup's claim", digest(restored), files)

    # An operator deletes a tree whose backup is lost.
    driver("snapshots", "delete", retain(take("lost", source.name)).split("@")[1])
    expect_equal("the number of trees", len(trees()), len(SIZES))


def check_postgres() -> None:
    """A snapshot has one instant, between its request and its `creationTime`."""
    create_claim("database", "1Gi")
    server = create_pod("database", postgres.server_spec("database", "n1"))
    pgbench = f"{postgres.programs()}/pgbench -h /dev/shm"

    def transactions(pod: Pod) -> int:
        return int(postgres.sql(pod, "select count(*) from pgbench_history"))

    postgres.sql(server, "select 1")
    server.sh(f"{pgbench} --initialize")
    server.sh(f"{pgbench} --client=4 --time=600 >/dev/shm/log 2>&1 &")
    wait("the load", lambda: transactions(server) > 500, interval=1)
    before, snapshot = transactions(server), take("database", "database")
    report("request to creationTime, under pgbench", seconds_to_creation(snapshot), "5 s")
    after = transactions(server)
    snapshot.ready()
    wait("more transactions", lambda: transactions(server) > after)
    # PostgreSQL would wait for its clients.
    run("kubectl", "delete", "pod", server.name, "--now")

    create_claim("recovered", "1Gi", dataSource=snapshot.source())
    recovered = create_pod("recovered", postgres.server_spec("recovered", "n2"))
    count = transactions(recovered)
    expect(before <= count <= after, f"{count} transactions, not from {before} to {after}")
    tables = {"abalance": "accounts", "tbalance": "tellers", "bbalance": "branches"}
    total = postgres.sql(recovered, "select sum(delta) from pgbench_history")
    for column, table in tables.items():
        found = postgres.sql(recovered, f"select sum({column}) from pgbench_{table}")
        expect_equal(f"the balance of the {table}", found, total)
    log = run("kubectl", "logs", "recovered")
    expect("automatic recovery" in log, "the snapshot is not of a running server")
    print(f"  PostgreSQL recovered {count} transactions, of {before} before and {after} after")
    recovered.delete()


def seconds_to_creation(snapshot: Snapshot) -> str:
    return f"{snapshot.wait_for('creationTime'):.1f} s"


def check_long_walk(node: Node) -> None:
    """Other claims are served during a long walk, which sees no write after `creationTime`."""
    idle = take("idle", "decimal")
    report("request to creationTime, idle", seconds_to_creation(idle), "5 s")
    create_claim("many", "1Gi")
    pod = create_pod("many", pod_spec("many", "n1"))
    fill = "mkdir $d; for f in $(seq 100); do echo early >$d/$f; done"
    pod.sh(f"cd /data; for d in $(seq {FILES // 100}); do {fill}; done", 600)
    many = take("many", "many")
    many.wait_for("creationTime")
    pod.sh("for f in /data/*/1; do echo late >$f; done")

    start = time.monotonic()
    create_claim("meanwhile")
    print(f"  a claim was bound in {time.monotonic() - start:.1f} s during the walk")
    other = take("meanwhile", "decimal")
    report("request to creationTime, during the walk", seconds_to_creation(other), "5 s")
    other.ready()
    status = many.content()["status"]
    expect(not status["readyToUse"], f"the walk of {FILES} files ended before the other snapshot")
    name, found = status["snapshotHandle"].split("@")[1], " ".join(stored(node))
    expect(f"building/snapshots/{name}" in found and "csi-" in found, f"the volume has {found}")
    print(f"  the snapshot of {FILES} files was ready in {many.wait_for('readyToUse', 600):.0f} s")
    expect_equal("the final status", many.content()["status"], status | {"readyToUse": True})
    tree = f"{MOUNT}/kubernetes/snapshots/{name}/data"
    count = f"find {tree} -type f | wc -l; sort -u {tree}/*/1"
    expect_equal("the tree's files", node.sh(count, 300).split(), [str(FILES), "early"])


def check_limit() -> None:
    """A lasting failure is in the status and in an event."""
    for number in range(PER_CLAIM):
        take(f"allowed-{number}", "meanwhile").ready()
    refused = take("refused", "meanwhile")
    refused.wait_for("error", 30)
    wait_event(refused.name, "SnapshotCreationFailed", "snapshots.perClaim")


def exists(collection: str, name: str) -> bool:
    return any(item["metadata"]["name"] == name for item in api.items(collection))


def finalizers_of(claim: str) -> list[str]:
    return list(api.get(f"{CLAIMS}/{claim}")["metadata"]["finalizers"])


def check_finalizers() -> None:
    """The failed snapshot of `check_limit` keeps its claim, and a pending claim its source."""
    api.request("DELETE", f"{CLAIMS}/meanwhile")
    wait("the last finalizer", lambda: finalizers_of("meanwhile") == [CLAIM_FINALIZER])
    api.request("DELETE", f"{SNAPSHOTS}/refused")
    wait("the deletion of the claim", lambda: not exists(CLAIMS, "meanwhile"))

    kept = Snapshot("allowed-0")
    request_claim("small", "1Mi", dataSource=kept.source())
    wait_event("small", "ProvisioningFailed", "ask for as many")
    for name in kept.name, "allowed-1":
        api.request("DELETE", f"{SNAPSHOTS}/{name}")
    wait("the deletion of another snapshot", lambda: not exists(SNAPSHOTS, "allowed-1"))
    expect("deletionTimestamp" not in kept.content()["metadata"], "a pending claim names it")
    api.request("DELETE", f"{CLAIMS}/small")
    wait("the deletion of the snapshot", lambda: not exists(SNAPSHOTS, kept.name))


def stored(node: Node) -> list[str]:
    """The volume's trees, jobs and temporary snapshots."""
    places = "claims snapshots trash expired building/claims building/snapshots".split()
    lists = (f"[ ! -e {it} ] || find {it} -mindepth 1 -maxdepth 1" for it in places)
    found = node.sh(f"cd {MOUNT}/kubernetes; {'; '.join(lists)}").split()
    snapshots = node.sh(f"{pods.STATE}/bin/outrider snapshot list {MOUNT}")
    return found + re.findall("csi-[0-9a-f]{32}", snapshots)


def check_nothing_remains(node: Node, free: float) -> None:
    def is_clean() -> bool:
        expect_equal("leftovers", stored(node), [])
        missing = free - free_mib(node)
        expect(missing < MARGIN_MIB, f"{missing:.1f} MiB have not returned")
        return True

    wait("the removal of everything", is_clean, 300, 2)
    print(f"  {free - free_mib(node):.1f} MiB have not returned (at most {MARGIN_MIB})")


def check_uninstall(release: Release) -> None:
    """A content would keep its finalizer for good."""
    create_content("left", "unknown", "Retain")
    expect_refusal("VolumeSnapshotContents", helm, "uninstall", "outrider")
    run("kubectl", "delete", "volumesnapshotcontent", "left")
    release.uninstall()
