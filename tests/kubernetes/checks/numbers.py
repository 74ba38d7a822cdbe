"""Times, rates and memory, printed beside their goals. A missed goal is not a failure."""

import json
import time
from pathlib import Path
from statistics import median

import api
from cluster import Node
from commands import HERE, expect, wait
from pods import Pod, create_claim, create_pod, directory_of, is_bound, pod_spec, request_claim
from release import Release
from writers import Writers

ROUNDS = 7


def report(what: str, result: str, goal: str) -> None:
    print(f"  {what}: {result} (goal: {goal})")


def check(release: Release) -> None:
    release.discard()
    start = time.monotonic()
    release.install()
    request_claim("bench", "8Gi")
    pod = create_pod("bench", pod_spec("bench", "n1"))
    pod.sh("echo text >/data/file; sync /data/file")
    report("helm install to a pod's first write", f"{time.monotonic() - start:.0f} s", "60 s")
    release.wait_ready()
    measure_rates(release.cluster.nodes[0], pod)
    measure_publishing(pod)
    measure_upgrade(release)
    measure_claims()
    for node in release.cluster.nodes:
        measure_memory(node)


def measure_rates(node: Node, pod: Pod) -> None:
    """The same program in the same claim, from the pod and from its node, in alternating order."""
    on_node = f"python3 {HERE}/workloads/rates.py {directory_of('bench')}/node"
    sides = [(pod.sh, "python3 /workloads/rates.py /data/pod"), (node.sh, on_node)]
    ratios: dict[str, list[float]] = {}
    for turn in range(ROUNDS):
        step = -1 if turn % 2 else 1
        inside, outside = [json.loads(sh(f"{it}{turn}")) for sh, it in sides[::step]][::step]
        for name in inside:
            ratios.setdefault(name, []).append(inside[name] / outside[name])
    for name, found in ratios.items():
        result = f"median {median(found):.2f}, from {min(found):.2f} to {max(found):.2f}"
        report(f"a pod's {name}, against the node's", result, "0.95")


def measure_publishing(pod: Pod) -> None:
    """Kubelet's time for the whole mount operation, with an fsGroup, on the other node."""

    def total(part: str) -> float:
        labels = "outrider.csi.outrider", '"volume_mount"', '"success"'
        return sum(api.kubelet_metric("n2", f"storage_operation_duration_seconds_{part}", *labels))

    pod.sh("for d in $(seq 100); do mkdir /data/$d; cd /data/$d; touch $(seq 1000); done", 600)
    seconds, count = total("sum"), total("count")
    create_pod("many-files", pod_spec("bench", "n2", fsGroup=2000)).sh("test -e /data/100/1000")
    # Kubelet repeats the publish, so the time may include repetitions.
    expect(total("count") > count, "kubelet has counted no mount operation")
    report("publishing a claim with 10^5 files", f"{total('sum') - seconds:.3f} s", "1 s")


def measure_upgrade(release: Release) -> None:
    writers = Writers(release.cluster)
    start = time.monotonic()
    release.upgrade()
    writers.wait_progress()
    pause = writers.pause(start)
    writers.stop()
    report("helm upgrade under writers", f"no error; longest pause {pause:.2f} s", "2 s")


def measure_claims() -> None:
    """From the request until the claim is bound: the medians of the first and the last 20."""

    def seconds(number: int) -> float:
        start = time.monotonic()
        create_claim(f"claim-{number}")
        return time.monotonic() - start

    first = median(map(seconds, range(20)))
    for number in range(20, 980):
        request_claim(f"claim-{number}")
    for number in range(20, 980):
        wait(f"claim {number}", lambda: is_bound(f"claim-{number}"), 300)
    last = median(map(seconds, range(980, 1000)))
    report("creating a claim", f"{first:.3f} s", "1 s")
    report("the last of 1,000 claims", f"{last:.3f} s, {last / first:.2f} times the first", "2")


def measure_memory(node: Node) -> None:
    """The proportional set size, which counts the pages of the shared program once."""
    mib = {}
    for command in "node", "mount", "server", "controller":
        for pid in node.processes("outrider-csi", command):
            words = Path(f"/proc/{pid}/smaps_rollup").read_text().split()
            mib[command] = int(words[words.index("Pss:") + 1]) / 1024
    parts = ", ".join(f"{command} {size:.1f}" for command, size in mib.items())
    report(f"the driver's PSS on {node.name}", f"{sum(mib.values()):.1f} MiB: {parts}", "30 MiB")
