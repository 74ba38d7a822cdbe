"""Plays the snapshot controller of kubernetes-csi/external-snapshotter.

It makes the writes on which a driver depends. Unlike the real one, it polls, has no default class,
and reports no errors or events of its own.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import api
from api import CONTENTS, SNAPSHOT_API, Object
from commands import Failure, expect

PREFIX = "snapshot.storage.kubernetes.io"
SNAPSHOT_FINALIZER = f"{PREFIX}/volumesnapshot-bound-protection"
CONTENT_FINALIZER = f"{PREFIX}/volumesnapshotcontent-bound-protection"
# These keep a VolumeSnapshot that a pending claim names, and a claim with an unready snapshot.
RESTORED_FINALIZER = f"{PREFIX}/volumesnapshot-as-source-protection"
CLAIM_FINALIZER = f"{PREFIX}/pvc-as-source-protection"
SNAPSHOT_FINALIZERS = [RESTORED_FINALIZER, SNAPSHOT_FINALIZER]
BEING_DELETED = f"{PREFIX}/volumesnapshot-being-deleted"


def path_of(item: Object) -> str:
    name, namespace = item["metadata"]["name"], item["metadata"].get("namespace")
    if namespace:
        return f"{SNAPSHOT_API}/namespaces/{namespace}/volumesnapshots/{name}"
    return f"{CONTENTS}/{name}"


def update(item: Object, part: str, **fields: object) -> None:
    """Sets fields of `metadata`, `spec` or `status`, unless they have these values."""
    if any(item.get(part, {}).get(key) != value for key, value in fields.items()):
        api.request("PATCH", path_of(item) + "/status" * (part == "status"), {part: fields})


def reference(snapshot: Object) -> Object:
    fields = {key: snapshot["metadata"][key] for key in ("name", "namespace", "uid")}
    return {"apiVersion": f"{api.SNAPSHOT_GROUP}/v1", "kind": "VolumeSnapshot"} | fields


def protect(claim: Object, is_protected: bool) -> None:
    """Adds or removes the finalizer of a snapshot's source, and keeps those of Kubernetes."""
    metadata = claim["metadata"]
    old = metadata.get("finalizers", [])
    if (CLAIM_FINALIZER in old) == is_protected:
        return

    new = [name for name in old if name != CLAIM_FINALIZER] + [CLAIM_FINALIZER] * is_protected
    change = {"finalizers": new, "resourceVersion": metadata["resourceVersion"]}
    path = f"namespaces/{metadata['namespace']}/persistentvolumeclaims/{metadata['name']}"
    api.request("PATCH", path, {"metadata": change})


def keeps_claim(snapshot: Object, claim: Object) -> bool:
    """A snapshot keeps its source until it is ready, and so for good if it has failed."""
    source = snapshot["spec"]["source"].get("persistentVolumeClaimName")
    return (
        snapshot["metadata"]["namespace"] == claim["metadata"]["namespace"]
        and source == claim["metadata"]["name"]
        and not snapshot.get("status", {}).get("readyToUse")
    )


def keeps_snapshot(claim: Object, snapshot: Object) -> bool:
    """A claim keeps the snapshot that it names for as long as it is pending, for any reason."""
    source = claim["spec"].get("dataSource", {})
    return bool(
        claim["metadata"]["namespace"] == snapshot["metadata"]["namespace"]
        and source.get("kind") == "VolumeSnapshot"
        and source.get("name") == snapshot["metadata"]["name"]
        and claim["status"]["phase"] == "Pending"
    )


def create_content(name: str, snapshot: Object) -> None:
    namespace, spec = snapshot["metadata"]["namespace"], snapshot["spec"]
    policy = api.get(f"{SNAPSHOT_API}/volumesnapshotclasses/{spec['volumeSnapshotClassName']}")
    claims = f"namespaces/{namespace}/persistentvolumeclaims"
    claim = api.get(f"{claims}/{spec['source']['persistentVolumeClaimName']}")
    expect(claim["status"]["phase"] == "Bound", f"the source of {name} is not bound")
    # The API server refuses this for a claim that is being deleted.
    protect(claim, True)

    volume = api.get(f"persistentvolumes/{claim['spec']['volumeName']}")
    content = {
        "driver": policy["driver"],
        "deletionPolicy": policy["deletionPolicy"],
        "volumeSnapshotClassName": spec["volumeSnapshotClassName"],
        "source": {"volumeHandle": volume["spec"]["csi"]["volumeHandle"]},
        "sourceVolumeMode": volume["spec"]["volumeMode"],
        "volumeSnapshotRef": reference(snapshot),
    }
    api.create_snapshot_object(CONTENTS, "VolumeSnapshotContent", {"name": name}, content)


def bind(snapshot: Object, content: Object) -> None:
    """Binds the two, and copies the content's status."""
    update(snapshot, "metadata", finalizers=SNAPSHOT_FINALIZERS)
    update(content, "spec", volumeSnapshotRef=reference(snapshot))
    if "deletionTimestamp" not in content["metadata"]:
        update(content, "metadata", finalizers=[CONTENT_FINALIZER])
    found = content.get("status", {})
    status = {
        "boundVolumeSnapshotContentName": content["metadata"]["name"],
        "readyToUse": found.get("readyToUse", False),
        "error": found.get("error"),
    }
    if "creationTime" in found:
        seconds = time.gmtime(found["creationTime"] // 10**9)
        status["creationTime"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", seconds)
    if "restoreSize" in found:
        status["restoreSize"] = str(found["restoreSize"])
    update(snapshot, "status", **status)


def release(snapshot: Object, content: Object | None) -> None:
    """Lets a deleted VolumeSnapshot go. With the policy `Delete`, its content must go first."""
    if content:
        annotations = content["metadata"].get("annotations", {})
        if BEING_DELETED not in annotations:
            update(content, "metadata", annotations={BEING_DELETED: "yes"})
        if content["spec"]["deletionPolicy"] == "Delete":
            if "deletionTimestamp" not in content["metadata"]:
                api.request("DELETE", path_of(content))
            return
    update(snapshot, "metadata", finalizers=None)


def reconcile(snapshot: Object, contents: dict[str, Object], claims: list[Object]) -> None:
    metadata, given = snapshot["metadata"], snapshot["spec"]["source"]
    name = given.get("volumeSnapshotContentName", f"snapcontent-{metadata['uid']}")
    content = contents.get(name)
    if content:
        # A content without a UID is reserved for a name.
        owner = {"uid": metadata["uid"]} | content["spec"]["volumeSnapshotRef"]
        if any(owner[key] != metadata[key] for key in ("name", "namespace", "uid")):
            content = None
    if "deletionTimestamp" in metadata:
        if not (content and any(keeps_snapshot(claim, snapshot) for claim in claims)):
            release(snapshot, content)
    elif content:
        bind(snapshot, content)
    elif "persistentVolumeClaimName" in given:
        update(snapshot, "metadata", finalizers=SNAPSHOT_FINALIZERS)
        create_content(name, snapshot)


@contextmanager
def printing_failure() -> Iterator[None]:
    """The next round repeats a change that has failed."""
    try:
        yield
    except Failure as failure:
        print(failure, flush=True)


def main() -> None:
    while True:
        snapshots = api.items(f"{SNAPSHOT_API}/volumesnapshots")
        contents = {it["metadata"]["name"]: it for it in api.items(CONTENTS)}
        claims = api.items("persistentvolumeclaims")

        for snapshot in snapshots:
            with printing_failure():
                reconcile(snapshot, contents, claims)
        for claim in claims:
            if not any(keeps_claim(snapshot, claim) for snapshot in snapshots):
                with printing_failure():
                    protect(claim, False)
        time.sleep(0.2)


if __name__ == "__main__":
    main()
