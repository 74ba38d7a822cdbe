"""The controller runs its timers, and the scraped ports serve the metrics that the alerts use."""

import re

import api
from checks.upgrades import change
from commands import expect_equal, wait
from pods import MOUNT, create_claim, create_pod, pod_spec
from release import CHART, OWN_PODS, Release, kubectl, metrics, wait_metric


def check(release: Release) -> None:
    release.ensure()
    wait_metric("controller", 'outrider_csi_task_failing{task="scrub"} 0')
    create_claim("set", accessModes=["ReadOnlyMany"])
    create_pod("reader", pod_spec("set", "n1")).ready()
    wait_metric("node", 'outrider_mount_works{state="mounted"')

    outrider = ["exec", "ds/outrider-mount", "--", "outrider"]
    kubectl(*outrider, "enable", "snapshots", MOUNT)
    change("autoSnapshots.enabled=true,autoSnapshots.options={--timeout=30}", "--wait")
    wait("a snapshot", lambda: "auto-" in kubectl(*outrider, "snapshot", "list", MOUNT), interval=2)

    # A leader has the metrics of a scrub after the first in its term.
    kubectl(*outrider, "scrub", MOUNT)
    served: set[str] = set()
    for pod in api.items(OWN_PODS):
        if "deletionTimestamp" not in pod["metadata"]:
            served.update(re.findall(r"^(?:# TYPE )?(outrider_\w+)", metrics(pod), re.MULTILINE))
    used = set(re.findall(r"outrider_\w+", (CHART / "alerts.yaml").read_text()))
    expect_equal("metrics that no pod serves", used - served, set())
    # Later checks count the mounts.
    release.discard()
