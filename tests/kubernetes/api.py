"""A client of the cluster's API server. Polling with kubectl would take a whole core."""

import http.client
import json
import ssl
from pathlib import Path
from typing import Any

from commands import expect, run

# Also the address of the service `kubernetes`, so pods need no kube-proxy.
ADDRESS = "192.0.2.1"
Object = dict[str, Any]
PODS = "namespaces/default/pods"
CLAIMS = "namespaces/default/persistentvolumeclaims"
SNAPSHOT_GROUP = "snapshot.storage.k8s.io"
SNAPSHOT_API = f"/apis/{SNAPSHOT_GROUP}/v1"
SNAPSHOTS = f"{SNAPSHOT_API}/namespaces/default/volumesnapshots"
CONTENTS = f"{SNAPSHOT_API}/volumesnapshotcontents"


def request(method: str, path: str, body: Object | None = None) -> str:
    """Calls the API. A relative path is in its core group."""
    path = path if path.startswith("/") else f"/api/v1/{path}"
    # The home directory has the cluster's certificate and token.
    context = ssl.create_default_context(cafile=Path.home() / "certificate")
    token = (Path.home() / "tokens").read_text().split(",")[0]
    form = "merge-patch+json" if method == "PATCH" else "json"
    headers = {"Authorization": f"Bearer {token}", "Content-Type": f"application/{form}"}
    connection = http.client.HTTPSConnection(ADDRESS, context=context, timeout=90)
    try:
        connection.request(method, path, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        text = response.read().decode()
    finally:
        connection.close()
    expect(response.status < 300, f"{method} {path}: {text}")
    return text


def get(path: str) -> Object:
    return dict(json.loads(request("GET", path)))


def items(path: str) -> list[Object]:
    return list(get(path)["items"])


def apply(manifest: Object) -> None:
    run("kubectl", "apply", "--validate=false", "-f", "-", stdin=json.dumps(manifest))


def create_snapshot_object(path: str, kind: str, metadata: Object, spec: Object) -> None:
    """Unlike an object of the core group, it must state its version and kind."""
    version = f"{SNAPSHOT_GROUP}/v1"
    request("POST", path, {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})


def is_ready(item: Object) -> bool:
    """Whether a pod or a node is ready, and not being deleted."""
    conditions = {it["type"]: it["status"] for it in item["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in item["metadata"]


def warnings(name: str, reason: str | None = None) -> str:
    """The messages of an object's warning events, or of those with this reason."""
    events = items(f"events?fieldSelector=type=Warning,involvedObject.name={name}")
    return "\n".join(it["message"] for it in events if reason in (None, it.get("reason")))


def kubelet_metric(node: str, name: str, *labels: str) -> list[float]:
    """The samples of a metric whose labels contain all these texts."""
    lines = request("GET", f"nodes/{node}/proxy/metrics").splitlines()
    samples = (line for line in lines if line.startswith(name + "{"))
    return [float(line.split()[-1]) for line in samples if all(it in line for it in labels)]
