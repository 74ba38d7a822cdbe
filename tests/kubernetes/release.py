"""The Helm release `outrider` and its volume, as the checks pass them on to each other."""

import json
from dataclasses import dataclass
from pathlib import Path

import api
import pods
from cluster import Cluster, Node
from commands import ROOT, Word, expect, run, wait
from disk import DEVICE

CHART = ROOT / "hosted/csi/chart"
OWN_PODS = "namespaces/outrider/pods"


def helm(*words: Word) -> str:
    return run("helm", "--namespace=outrider", *words, seconds=330)


def kubectl(*words: Word) -> str:
    return run("kubectl", "--namespace=outrider", *words)


def delete_mount_pods(*options: str) -> None:
    kubectl("delete", "pods", "--selector=app.kubernetes.io/component=mount", *options)


def own_pods(component: str) -> list[api.Object]:
    return api.items(f"{OWN_PODS}?labelSelector=app.kubernetes.io/component={component}")


def metrics(pod: api.Object) -> str:
    ports = {it["name"]: it["containerPort"] for it in pod["spec"]["containers"][0]["ports"]}
    path = f"{OWN_PODS}/{pod['metadata']['name']}:{ports['metrics']}/proxy/metrics"
    return wait(path, lambda: api.request("GET", path), 20)


def wait_metric(component: str, text: str) -> None:
    """Waits until a ready pod of the component has this text in its metrics."""
    wait(text, lambda: any(text in metrics(it) for it in own_pods(component) if api.is_ready(it)))


def driver(*words: Word) -> str:
    """Runs a command of `outrider-csi` in the controller's pod."""
    return kubectl("exec", "deploy/outrider-controller", "--", "outrider-csi", *words)


def trash(*words: str) -> str:
    return driver("trash", *words)


def trash_entries(claim: str) -> list[str]:
    rows = (line.split() for line in trash("list").splitlines()[1:])
    return [row[0] for row in rows if row[1] == f"default/{claim}"]


def is_mounted(node: Node, at: str = pods.MOUNT) -> bool:
    return f" {at} " in Path(f"/proc/{node.init}/mountinfo").read_text()


@dataclass
class Release:
    cluster: Cluster
    # The driver's two images, each with its `outrider`. The first is the chart's default.
    images: dict[str, Path]
    # The duration of the check `faults`.
    minutes: int
    # The files of earlier releases by their images, if a check needs them.
    old: tuple[str, Path] | None = None
    # The directory with the CRDs of VolumeSnapshots, if the caller has one.
    snapshot_crds: Path | None = None

    @property
    def outrider(self) -> Path:
        return next(iter(self.images.values()))

    def is_installed(self) -> bool:
        return bool(api.items("namespaces/outrider/secrets?labelSelector=owner=helm"))

    def install(self, values: str = "format=true", chart: Path = CHART) -> None:
        """Installs the chart, and does not wait for its pods."""
        common = rf"device={DEVICE},metrics.enabled=true,nodeSelector.kubernetes\.io/os=linux"
        helm("install", "outrider", chart, "--create-namespace", f"--set={common},{values}")

    def ensure(self) -> None:
        """Installs the chart if necessary, and waits for it."""
        if not self.is_installed():
            self.install()
        self.wait_ready()

    def mounts(self) -> list[api.Object]:
        """The clients that the leader has, also unfenced ones."""
        status = json.loads(run(self.outrider, "status", "--json", self.cluster.device))
        return list(status["leader"]["mounts"])

    def wait_ready(self) -> None:
        """Waits for the controller, and for each node's server, mount and plugin."""
        wait("the driver's pods", lambda: sum(map(api.is_ready, api.items(OWN_PODS))) == 7)

    def upgrade(self) -> None:
        """Changes to the other image."""
        now = kubectl("get", "ds/outrider-node", "-ojsonpath={..containers[0].image}")
        [image] = set(self.images) - {now}
        helm("upgrade", "outrider", CHART, "--reuse-values", "--wait", f"--set=image={image}")
        self.wait_running(image)

    def wait_running(self, image: str) -> None:
        """Waits until every mount and server runs the image's program."""
        program = self.images[image].read_bytes()

        def runs_it(node: Node, command: str) -> bool:
            found = node.processes("outrider", command)
            count = 1 + (command == "mount" and is_mounted(node, f"{pods.STATE}/ro"))
            return [Path(f"/proc/{pid}/exe").read_bytes() for pid in found] == [program] * count

        for node in self.cluster.nodes:
            for command in "mount", "server":
                wait(f"{image} in the {command} of {node.name}", lambda: runs_it(node, command))

    def uninstall(self) -> None:
        """Deletes all claims and the release, if it exists. No mount may remain."""
        if self.is_installed():
            pods.delete_all()
            helm("uninstall", "outrider")
        wait("the end of the driver's pods", lambda: not api.items(OWN_PODS))
        expect(not any(map(is_mounted, self.cluster.nodes)), "a mount has outlived the release")

    def wipe(self) -> None:
        """Uninstalls, checks the volume if there is one, and wipes the disk."""
        self.uninstall()
        if not self.cluster.disk.is_blank():
            report = run(self.outrider, "check", self.cluster.device)
            print(f"  outrider check: {report.splitlines()[-1]}")
            self.cluster.disk.wipe()

    def discard(self) -> None:
        """Returns to a cluster that has never had a volume."""
        self.wipe()
        kubectl("delete", "configmap", "outrider-volume", "--ignore-not-found")
