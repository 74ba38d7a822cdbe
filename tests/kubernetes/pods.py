"""The claims and pods of the checks, in the namespace `default`."""

from dataclasses import dataclass

import api
from api import CLAIMS, PODS, Object
from commands import run, wait
from images import BUSYBOX

# The release's directory on each node.
STATE = "/var/lib/outrider/outrider"
MOUNT = f"{STATE}/mnt"


def claim_spec(size: str, **fields: object) -> Object:
    spec: Object = {
        "storageClassName": "outrider",
        "accessModes": ["ReadWriteMany"],
        "resources": {"requests": {"storage": size}},
    }
    return spec | fields


def request_claim(name: str, size: str = "64Mi", **fields: object) -> None:
    api.request("POST", CLAIMS, {"metadata": {"name": name}, "spec": claim_spec(size, **fields)})


def is_bound(claim: str) -> bool:
    return bool(api.get(f"{CLAIMS}/{claim}")["status"]["phase"] == "Bound")


def create_claim(name: str, size: str = "64Mi", **fields: object) -> None:
    request_claim(name, size, **fields)
    wait(f"the claim {name}", lambda: is_bound(name), interval=0.02)


def create_class(name: str, **fields: object) -> None:
    kind = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass"}
    api.apply({"metadata": {"name": name}, "provisioner": "outrider.csi.outrider"} | kind | fields)


def volume_of(claim: str) -> str:
    return str(api.get(f"{CLAIMS}/{claim}")["spec"]["volumeName"])


def directory_of(claim: str) -> str:
    """The claim's directory on a node."""
    volume = api.get(f"persistentvolumes/{volume_of(claim)}")
    return f"{MOUNT}/kubernetes/claims/{volume['spec']['csi']['volumeHandle'].split('/')[1]}/data"


def pod_spec(claim: str, node: str | None, read_only: bool = False, **security: int) -> Object:
    """An idle, unprivileged pod with the claim at /data, and the node's programs."""
    mounts = [{"name": "data", "mountPath": "/data"}]
    source = {"claimName": claim, "readOnly": read_only}
    spec = {
        "nodeSelector": {"kubernetes.io/hostname": node} if node else {},
        "automountServiceAccountToken": False,
        "securityContext": security,
        "containers": [{"name": "test", "image": BUSYBOX, "volumeMounts": mounts}],
        "volumes": [{"name": "data", "persistentVolumeClaim": source}],
    }
    add_host_path(spec, "usr", "/usr")
    add_host_path(spec, "outrider", f"{STATE}/bin")
    return spec


def add_host_path(spec: Object, name: str, path: str, read_only: bool = True) -> None:
    """Mounts a directory of the node at /NAME."""
    spec["volumes"].append({"name": name, "hostPath": {"path": path}})
    mount = {"name": name, "mountPath": f"/{name}", "readOnly": read_only}
    spec["containers"][0]["volumeMounts"].append(mount)


@dataclass
class Pod:
    name: str

    def ready(self) -> "Pod":
        wait(f"the pod {self.name}", lambda: api.is_ready(api.get(f"{PODS}/{self.name}")))
        return self

    def node(self) -> str:
        return str(api.get(f"{PODS}/{self.name}")["spec"]["nodeName"])

    def sh(self, script: str, seconds: float = 120) -> str:
        self.ready()
        return run("kubectl", "exec", self.name, "--", "sh", "-ec", script, seconds=seconds)

    def capacity(self) -> int:
        """The bytes that `df` shows."""
        return int(self.sh("echo $(($(stat -f -c '%b * %S' /data)))"))

    def delete(self) -> None:
        run("kubectl", "delete", "pod", self.name)


def create_pod(name: str, spec: Object) -> Pod:
    api.request("POST", PODS, {"metadata": {"name": name}, "spec": spec})
    return Pod(name)


def create_stateful_pod(name: str, spec: Object) -> Pod:
    """A pod that is replaced after an eviction."""
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": spec}
    body = {"selector": {"matchLabels": labels}, "template": template}
    kind = {"apiVersion": "apps/v1", "kind": "StatefulSet"}
    api.apply(kind | {"metadata": {"name": name}, "spec": body})
    return Pod(f"{name}-0")


def drain(node: str) -> None:
    run("kubectl", "drain", node, "--ignore-daemonsets")


def delete_all() -> None:
    """Deletes all pods and claims, and waits until the driver has deleted their volumes."""
    run("kubectl", "delete", "statefulsets,pods", "--all")
    api.request("DELETE", CLAIMS)
    for kind in PODS, CLAIMS, "persistentvolumes":
        wait(f"the deletion of {kind}", lambda: not api.items(f"{kind}?limit=1"), 300)
