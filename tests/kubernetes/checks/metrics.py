"""The ports that the PodMonitor scrapes serve the metrics that the alerts use."""

import re

import api
from commands import expect_equal, wait
from pods import MOUNT
from release import CHART, OWN_PODS, Release, kubectl


def check(release: Release) -> None:
    release.ensure()
    # The metrics of a scrub appear after the first.
    kubectl("exec", "ds/outrider-mount", "--", "outrider", "scrub", MOUNT)
    served: set[str] = set()
    for pod in api.items(OWN_PODS):
        ports = {it["name"]: it["containerPort"] for it in pod["spec"]["containers"][0]["ports"]}
        path = f"{OWN_PODS}/{pod['metadata']['name']}:{ports['metrics']}/proxy/metrics"
        text = wait(path, lambda: api.request("GET", path), 20)
        served.update(re.findall(r"^(?:# TYPE )?(outrider_\w+)", text, re.MULTILINE))
    used = set(re.findall(r"outrider_\w+", (CHART / "alerts.yaml").read_text()))
    expect_equal("metrics that no pod serves", used - served, set())
