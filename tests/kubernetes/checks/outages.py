"""The end of a mount's container, of all nodes in order, and of one node for good."""

import json
import re

import api
import pods
from commands import expect_equal, run, wait
from pods import create_claim, create_pod, pod_spec
from release import CHART, Release, helm, kubectl, own_pods
from writers import Writers


def check_container(release: Release) -> None:
    release.ensure()
    node, spec = release.cluster.nodes[1], pod_spec("data", "n2")
    create_claim("data")
    [container] = spec["containers"]
    container["command"] = ["sh", "-c", "trap exit TERM; while date >/data/now; do sleep 1; done"]
    whole = create_pod("whole", spec)
    container["volumeMounts"][0]["subPath"] = "sub"
    part = create_pod("part", spec)
    for pod in whole, part:
        pod.sh(f"echo {pod.name} >/data/file; sync /data/file")
    before = {it["client"] for it in release.mounts()}
    [mount] = (it for it in own_pods("mount") if it["spec"]["nodeName"] == node.name)
    node.signal(node.container(mount), "STOP", "KILL")
    wait("the fence", lambda: len(before - {it["client"] for it in release.mounts()}) == 1)
    for pod in whole, part:
        wait(f"the claim in {pod.name}", lambda: pod.sh("cat /data/file") == pod.name, 240, 2)


def check_shutdown(release: Release) -> None:
    """Without kubelet's graceful shutdown, each process of each container gets SIGTERM."""
    release.ensure()
    nodes, spec = release.cluster.nodes, pod_spec("data", "n1")
    create_claim("data")
    pods.add_host_path(spec, "steps", "/var/lib/steps", read_only=False)
    nodes[0].sh("rm -rf /var/lib/steps; mkdir /var/lib/steps")
    script = """trap '' TERM; exec 3>/data/log; touch /steps/opened
        until [ -e /steps/save ]; do sleep 0.2; done; echo last >&3"""
    spec["containers"][0]["command"] = ["sh", "-c", script]
    create_pod("slow", spec | {"restartPolicy": "Never"}).ready()
    wait("the open file", lambda: nodes[0].sh("ls /var/lib/steps"))

    def count(command: str) -> int:
        return sum(len(node.processes("outrider", command)) for node in nodes)

    pids, kubelets = {}, {it.name: it.sh("pgrep -P 1 -x kubelet").split() for it in nodes}
    for node in nodes:
        running = api.items(f"pods?fieldSelector=spec.nodeName={node.name},status.phase=Running")
        pids[node.name] = [pid for pod in running for pid in node.container(pod)]
        node.signal(kubelets[node.name], "STOP")
    for node in nodes:
        node.signal(pids[node.name], "TERM")
    wait("the end of the idle mount and a server", lambda: count("mount") == count("server") == 1)
    # The application saves its state, and the system unmounts what is left.
    nodes[0].sh("touch /var/lib/steps/save; umount -cil /var/lib/kubelet/pods/*/volumes/*csi/*/m*")
    wait("the end of the last mount and server", lambda: count("mount") + count("server") == 0)
    expect_equal("the slots", slots(release), {0: "stopped", 1: "stopped"})
    for node in nodes:
        node.signal(kubelets[node.name], "CONT")
    read = f"cat {pods.directory_of('data')}/log; echo end"
    expect_equal("the last write", wait("the volume", lambda: nodes[1].sh(read)), "last\nend")
    wait("both mounts, and no earlier one", lambda: count("mount") == len(release.mounts()) == 2)


def slots(release: Release) -> dict[int, str]:
    """The state of each slot. That of the leader and of a standby is `serving`."""
    found = json.loads(run(release.outrider, "servers", "list", "--json", release.cluster.device))
    return {it["slot"]: re.sub("leader|standby", "serving", it["state"]) for it in found["servers"]}


def check_lost(release: Release) -> None:
    """The node has the controller, a server and a writer."""
    release.ensure()
    cluster, writers = release.cluster, Writers(release.cluster)
    [controller] = filter(api.is_ready, own_pods("controller"))
    [lost] = (it for it in cluster.nodes if it.name == controller["spec"]["nodeName"])
    [server] = (it for it in own_pods("server") if it["spec"]["nodeName"] == lost.name)
    name = server["metadata"]["name"]
    slot = int(name[-1])
    cluster.power_off(lost)
    writers.take_errors(lost.name)
    pods.request_claim("meanwhile")
    # With Kubernetes' default tolerations, the controller would stay for five minutes.
    wait("a claim from another controller", lambda: pods.is_bound("meanwhile"), 240, 1)

    # What an autoscaler and the collector of a deleted node's pods do.
    run("kubectl", "delete", "node", lost.name)
    run("kubectl", "delete", "pods", "-A", "--force", f"--field-selector=spec.nodeName={lost.name}")
    cluster.replace(lost)
    release.wait_ready()
    expect_equal("the slots", slots(release), {slot: "down", 1 - slot: "serving", 6: "serving"})
    writers.wait_progress()

    remedy = wait("the event", lambda: re.findall(r"--set-string (\S+)", api.warnings(name)))
    helm("upgrade", "outrider", CHART, "--reuse-values", "--wait", "--set-string", remedy[0])
    # Kubelet then updates the pod's copy of the value now, and not within a minute.
    kubectl("annotate", "pod", name, "changed=fenced")
    wait("the return from the spare", lambda: slots(release) == {0: "serving", 1: "serving"}, 240)
    [dead] = (it["client"] for it in release.mounts() if not it["connected"])
    for_mount = f"not fenced: client {dead}"
    wait("its event", lambda: any(for_mount in api.warnings(f"outrider-server-{n}") for n in "01"))
    run(release.outrider, "fenced", cluster.device, str(dead))
    writers.wait_progress()
    writers.stop()
    print(f"  all {writers.verify()} synced records are intact on both nodes")
