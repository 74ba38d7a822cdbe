"""Each way in which Kubernetes replaces a server's pod, with one server and with three.

The functions in `WAYS` are the rows of the table in docs/kubernetes/servers.md. Each hits the
leader, and mounts on the other nodes need a server throughout.
"""

import json
import re
import time

import api
import pods
from checks.outages import slots
from cluster import Node
from commands import ROOT, expect_equal, run, wait
from release import CHART, OWN_PODS, Release, helm, is_mounted, kubectl, own_pods


def name_of(pod: api.Object) -> str:
    return str(pod["metadata"]["name"])


def node_of(release: Release, pod: api.Object) -> Node:
    return next(it for it in release.cluster.nodes if it.name == pod["spec"]["nodeName"])


def mount_on(node: Node) -> api.Object:
    return next(it for it in own_pods("mount") if it["spec"]["nodeName"] == node.name)


def leader(release: Release) -> api.Object:
    """The leader's pod, or an empty object."""
    found = json.loads(run(release.outrider, "servers", "list", "--json", release.cluster.device))
    at = [it["endpoint"].split(":")[0] for it in found["servers"] if it["state"] == "leader"]
    return next((it for it in own_pods("server") if it["status"].get("hostIP") in at), {})


def wait_leader_beside(release: Release, node: Node) -> None:
    def has_moved() -> bool:
        return bool(pod := leader(release)) and node_of(release, pod) != node

    wait(f"a leader without {node.name}", has_moved, interval=1)


def signal_kubelet(node: Node, name: str) -> None:
    node.signal(node.sh("pgrep -P 1 -x kubelet").split(), name)


def set_status(name: str, **status: object) -> None:
    kubectl("patch", name, "--subresource=status", "--patch", json.dumps({"status": status}))


def wait_successor(pod: api.Object) -> None:
    path, uid = f"{OWN_PODS}/{name_of(pod)}", pod["metadata"]["uid"]
    wait(f"a new {name_of(pod)}", lambda: bool(api.get(path)["metadata"]["uid"] != uid))


def fail(pod: api.Object) -> None:
    """Kubelet's last step in a graceful shutdown."""
    set_status(f"pod/{name_of(pod)}", phase="Failed", reason="Terminated")


def upgrade(_: Release, __: api.Object, ___: Node) -> None:
    kubectl("rollout", "restart", "sts/outrider-server")
    kubectl("rollout", "status", "sts/outrider-server")


def drain(release: Release, _: api.Object, node: Node) -> None:
    pods.drain(node.name)
    wait_leader_beside(release, node)


def forced_deletion(_: Release, pod: api.Object, node: Node) -> None:
    pids = node.container(pod)
    kubectl("cordon", node.name)
    kubectl("delete", "pod", name_of(pod), "--force")
    wait_successor(pod)
    # Without cgroups, kubelet kills only the first process of a container.
    wait("the end of the old pod", lambda: not node.processes("outrider-csi", "server"))
    node.signal(pids, "KILL")


def killed_container(_: Release, pod: api.Object, node: Node) -> None:
    node.signal(node.container(pod), "STOP", "KILL")


def graceful_shutdown(release: Release, pod: api.Object, node: Node) -> None:
    mount, message = mount_on(node), "node is shutting down"
    signal_kubelet(node, "STOP")
    ready = {"type": "Ready", "status": "False", "reason": "KubeletNotReady", "message": message}
    set_status(f"node/{node.name}", conditions=[ready])
    node.signal([node.first_process(it) for it in (pod, mount)], "TERM")
    for command in "mount", "server":
        wait(f"the end of the {command}", lambda: not node.processes("outrider-csi", command), 40)
    fail(mount)
    fail(pod)
    wait_leader_beside(release, node)


def shutdown_that_kills(release: Release, _: api.Object, __: Node) -> None:
    """The worst case: all servers are killed, and each successor gets the next node."""
    nodes, servers = release.cluster.nodes, own_pods("server")
    kubectl("cordon", *(it.name for it in nodes))
    for pod in servers:
        node = node_of(release, pod)
        signal_kubelet(node, "STOP")
        node.signal(node.container(pod), "STOP", "KILL")
    for pod in servers:
        fail(pod)
        wait_successor(pod)
        target = {"name": nodes[nodes.index(node_of(release, pod)) - 1].name}
        binding = {"metadata": {"name": name_of(pod)}, "target": target}
        api.request("POST", f"{OWN_PODS}/{name_of(pod)}/binding", binding)


def lost_node(release: Release, pod: api.Object, node: Node) -> None:
    """Nothing of the driver runs on the node until there is a leader again."""
    mount, is_alone = mount_on(node), len(own_pods("server")) == 1
    # `--all` sends a request for each event, which takes minutes after the other checks.
    kubectl("delete", "--raw", "/api/v1/namespaces/outrider/events")
    kubectl("cordon", node.name)
    signal_kubelet(node, "STOP")
    node.signal(node.container(mount) + node.container(pod), "STOP", "KILL")
    kubectl("delete", "pod", name_of(pod), name_of(mount), "--force")
    if is_alone:
        name = name_of(pod)
        remedy = wait("the event", lambda: re.findall(r"--set-string (\S+)", api.warnings(name)))
        expect_equal("a server without a proof", "serving" in slots(release).values(), False)
        helm("upgrade", "outrider", CHART, "--reuse-values", "--set-string", remedy[0])
        kubectl("annotate", "pod", name, "changed=fenced")
    wait_leader_beside(release, node)


WAYS = [upgrade, drain, forced_deletion, killed_container]
WAYS += [graceful_shutdown, shutdown_that_kills, lost_node]


def wait_recovered(release: Release, servers: int) -> None:
    """All nodes return. Then all pods are ready, and no slot is blocked."""
    nodes = release.cluster.nodes
    for node in nodes:
        signal_kubelet(node, "CONT")
    kubectl("uncordon", *(it.name for it in nodes))

    def is_recovered() -> bool:
        states = [it for it in slots(release).values() if it != "stopped"]
        ready = sum(map(api.is_ready, api.items(OWN_PODS) + api.items("nodes")))
        return states == ["serving"] * servers and ready == 1 + servers + 3 * len(nodes)

    wait("the servers", lambda: is_recovered() and all(map(is_mounted, nodes)), 240, 1)


def check(release: Release) -> None:
    rows = re.findall(r"^\| ", (ROOT / "docs/kubernetes/servers.md").read_text(), re.MULTILINE)
    expect_equal("the rows of the page's table", len(rows) - 1, len(WAYS))
    release.discard()
    cluster, log, written = release.cluster, f"{pods.MOUNT}/log", []
    cluster.nodes.append(cluster.boot(3, "n3"))
    wait("the third node", lambda: api.is_ready(api.get("nodes/n3")))
    release.install("format=true,server.replicas=1,metrics.enabled=false")
    for servers in 1, 3:
        helm("upgrade", "outrider", CHART, "--reuse-values", f"--set=server.replicas={servers}")
        wait_recovered(release, servers)
        for way in WAYS:
            pod, start = wait("a leader", lambda: leader(release)), time.monotonic()
            way(release, pod, node_of(release, pod))
            wait_recovered(release, servers)
            for node in cluster.nodes:
                written.append(f"{servers}-{way.__name__}-{node.name}")
                found = node.sh(f"echo {written[-1]} >>{log}; sync {log}; cat {log}", 120)
                expect_equal("the synced lines", found.split(), written)
            took = time.monotonic() - start
            print(f"  {way.__name__.replace('_', ' ')}, servers: {servers}: {took:.0f} s")
    release.discard()
    cluster.power_off(cluster.nodes[-1])
    run("kubectl", "delete", "node", "n3")
