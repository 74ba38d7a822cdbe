"""The chart's values: those that it refuses, and those that no other check installs."""

from commands import expect, expect_refusal, run
from disk import DEVICE
from release import CHART, Release

# Values, and a part of the message.
REFUSED = {
    "device=": "device is required",
    "device=sdb": "does not match pattern",
    "device=/dev/sdb,format=true": "below /dev/disk/by-id",
    "device=/dev/disk/by-id/../../sdb,format=true": "below /dev/disk/by-id",
    "format=true,uuid=00000000-0000-4000-8000-000000000000": "not both",
    "fromat=true": "'fromat' not allowed",
    "server.replicas=0": "need uuid",
    "server.replicas=8": "maximum",
    "server.port=7001": "multipleOf",
    "fenced.1=12": "want string",
    "storageClass.mountOptions={suid}": "must be one of",
    f"kubeletDir=/{'k' * 68}": "kubeletDir is too long",
    "scrub.enable=false": "'enable' not allowed",
    "metrics.podMonitor=true": "need metrics.enabled",
    "snapshots.enable=true": "'enable' not allowed",
    "snapshots.perClaim=0": "minimum",
    "snapshots.deadline=0s": "does not match pattern",
    "snapshots.deadline=4": "want string",
    "snapshots.class=true": "needs snapshots.enabled",
    "snapshots.enabled=true,snapshots.class=true": "install the CRDs",
}
# Values, and a part of the manifests.
ACCEPTED = {
    "format=true,mkfsOptions={--lease-ms=2000}": "--mkfs-option=--lease-ms=2000",
    "enabled=true,stateDir=/opt/state": "path: /opt/state/other",
    f"kubeletDir=/{'k' * 67}": "@csi.sock",
    "metrics.enabled=true,metrics.ipv6=true": "--metrics=[::]:9476",
    "node.recursiveFsGroup=true": "requiresRepublish: false",
    "storageClass.mountOptions={noatime}": '["noatime"]',
    "controller.trashMinFreePercent=0": 'value: "0"',
    "scrub.options={--rate=9M}": r'"[\"--rate=9M\"]"',
    "autoSnapshots.enabled=true": "OUTRIDER_AUTO_SNAPSHOTS",
    "reservations=true": "--reservations",
    "fenced.1=12ab": '{"1":"12ab"}',
    "mount.idmap=true,mount.seLinuxContext=u:r:t:s0": r"--options=idmap,context=\"u:r:t:s0\"",
    "nodeSelector.disk=san": 'OUTRIDER_NODE_LABELS, value: "disk=san"',
    "imagePullSecrets[0].name=login": '[{"name":"login"}]',
    "storageClass.parameters.mode=0750": '{"mode":"0750"}',
    "snapshots.enabled=true": "resources: [volumesnapshotcontents/status]",
    "snapshots.perClaim=1000000": 'value: "1000000"',
    "snapshots.deadline=90m": 'value: "90m"',
}


def render(values: str, option: str = "--set", *others: str) -> str:
    device = f"--set=device={DEVICE}"
    return run("helm", "template", "other", CHART, device, option, values, *others)


def check(_: Release) -> None:
    for values, reason in REFUSED.items():
        expect_refusal(reason, render, values)
    dense = "storageClass.parameters.bytesPerInode=511"
    expect_refusal("at least 512", render, dense, "--set-string")
    manifests = render(",".join(ACCEPTED))
    for values, text in ACCEPTED.items():
        expect(text in manifests, f"{values} does not give {text}")
    run("kubectl", "create", "--dry-run=server", "-f", "-", stdin=manifests)
    for name in "OUTRIDER_SCRUB", "OUTRIDER_AUTO_SNAPSHOTS":
        expect(name not in render("scrub.enabled=false"), f"the controller has {name}")
    manifests = render("metrics.enabled=true,metrics.podMonitor=true,metrics.prometheusRule=true")
    for text in "kind: PodMonitor", "alert: OutriderDown":
        expect(text in manifests, f"the manifests lack {text}")
    check_snapshots()


def check_snapshots() -> None:
    for text in "OUTRIDER_VOLUME_SNAPSHOTS", "snapshot.storage.k8s.io":
        expect(text not in render("snapshots.enabled=false"), f"without snapshots, it has {text}")
    values = "snapshots.enabled=true,snapshots.class=true,storageClass.name=shared"
    manifests = render(values, "--set", "--api-versions=snapshot.storage.k8s.io/v1")
    named = 'kind: VolumeSnapshotClass\nmetadata:\n  name: "shared"'
    for text in named, 'velero.io/csi-volumesnapshot-class: "true"', "deletionPolicy: Delete":
        expect(text in manifests, f"the manifests lack {text}")
