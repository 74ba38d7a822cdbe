"""The VolumeSnapshots of the checks, in the namespace `default`, and their trees on the volume."""

import time
from dataclasses import dataclass, field

import api
from api import CONTENTS, SNAPSHOT_GROUP, SNAPSHOTS, Object
from commands import wait
from release import driver
from snapshot_controller import CONTENT_FINALIZER


@dataclass
class Snapshot:
    name: str
    requested_at: float = field(default_factory=time.monotonic)

    def status(self) -> Object:
        return dict(api.get(f"{SNAPSHOTS}/{self.name}").get("status", {}))

    def wait_for(self, key: str, seconds: float = 120) -> float:
        """Waits for a field of the status. Returns the seconds since the request."""
        wait(f"{key} of the snapshot {self.name}", lambda: self.status().get(key), seconds, 0.1)
        return time.monotonic() - self.requested_at

    def ready(self) -> "Snapshot":
        self.wait_for("readyToUse")
        return self

    def content(self) -> Object:
        return api.get(f"{CONTENTS}/{self.status()['boundVolumeSnapshotContentName']}")

    def source(self) -> Object:
        """The `dataSource` of a claim."""
        return {"apiGroup": SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": self.name}


def request_snapshot(name: str, source: Object, **fields: object) -> Snapshot:
    snapshot, spec = Snapshot(name), {"source": source} | fields
    api.create_snapshot_object(SNAPSHOTS, "VolumeSnapshot", {"name": name}, spec)
    return snapshot


def take(name: str, claim: str) -> Snapshot:
    source = {"persistentVolumeClaimName": claim}
    return request_snapshot(name, source, volumeSnapshotClassName="outrider")


def create_content(name: str, handle: str, policy: str) -> None:
    """An unbound content, reserved for a VolumeSnapshot of its name.

    The snapshot controller gives that no finalizer. Velero's has one from the backup.
    """
    spec = {
        "driver": "outrider.csi.outrider",
        "deletionPolicy": policy,
        "source": {"snapshotHandle": handle},
        "volumeSnapshotRef": {"name": name, "namespace": "default"},
    }
    metadata = {"name": name, "finalizers": [CONTENT_FINALIZER]}
    api.create_snapshot_object(CONTENTS, "VolumeSnapshotContent", metadata, spec)


def trees() -> dict[str, dict[str, str]]:
    """The rows of `snapshots list` by their names."""
    heading, *rows = (line.split() for line in driver("snapshots", "list").splitlines())
    return {row[0]: dict(zip(heading, row)) for row in rows}


def delete_all() -> None:
    """Deletes all VolumeSnapshots, and waits until the driver has let their contents go."""
    api.request("DELETE", SNAPSHOTS)
    for kind in SNAPSHOTS, CONTENTS:
        wait(f"the deletion of {kind}", lambda: not api.items(kind))
