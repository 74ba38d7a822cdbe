"""Checked writers on both nodes, while processes are killed, upgraded and drained."""

import errno
import os
import signal
import time

import api
import pods
from cluster import Node
from commands import expect, run, wait
from release import OWN_PODS, Release, delete_mount_pods, kubectl
from writers import Writers

# What a pod may get from a mount that restarts. The second is for Linux before 6.9.
RESTART_ERRORS = tuple(f"[Errno {number}]" for number in (errno.EIO, errno.ECONNABORTED))


def kill(nodes: list[Node], program: str, command: str) -> None:
    """Kills the one such process of these nodes, and waits for its successor."""

    def find() -> set[int]:
        return {pid for node in nodes for pid in node.processes(program, command)}

    found = wait(f"{program} {command}", find)
    expect(len(found) == 1, f"{len(found)} processes run {program} {command}")
    os.kill(min(found), signal.SIGKILL)
    wait(f"another {program} {command}", lambda: find() - found)


def kill_plugin(_: Release, node: Node) -> None:
    pod = pods.create_pod("late", pods.pod_spec("records", node.name))
    kill([node], "outrider-csi", "node")
    pod.sh("ls /data/n1-*.0")
    pod.delete()


def kill_controller(release: Release, _: Node) -> None:
    claims = [f"late-{number}" for number in range(10)]
    for claim in claims:
        pods.request_claim(claim)
    kill(release.cluster.nodes, "outrider-csi", "controller")
    wait("the claims", lambda: all(map(pods.is_bound, claims)))
    run("kubectl", "delete", "pvc", *claims)


def kill_servers(release: Release, _: Node) -> None:
    """One after the other, so that the leader is among them."""
    for node in release.cluster.nodes:
        kill([node], "outrider", "server")


def kill_mount(_: Release, node: Node) -> None:
    kill([node], "outrider", "mount")


def upgrade(release: Release, _: Node) -> None:
    release.upgrade()


def drain(_: Release, node: Node) -> None:
    """Also replaces the node's mount pod, as the user's page describes."""
    pods.drain(node.name)
    delete_mount_pods(f"--field-selector=spec.nodeName={node.name}")
    run("kubectl", "uncordon", node.name)


def swap_servers(_: Release, __: Node) -> None:
    """Stops both servers, and starts each on the other's node."""
    first = f"{OWN_PODS}/outrider-server-0"
    before = api.get(first)["spec"]["nodeName"]
    kubectl("scale", "sts/outrider-server", "--replicas=0")
    kubectl("wait", "--for=delete", "pod/outrider-server-0", "pod/outrider-server-1")
    kubectl("cordon", before)
    kubectl("scale", "sts/outrider-server", "--replicas=1")
    wait("a node for server 0", lambda: "nodeName" in api.get(first)["spec"])
    kubectl("uncordon", before)
    kubectl("scale", "sts/outrider-server", "--replicas=2")


# The upgrade replaces the killed containers' pods, so kubelet's restart delay does not grow.
FAULTS = [kill_plugin, kill_controller, kill_servers, kill_mount, upgrade, drain, swap_servers]


def check(release: Release) -> None:
    release.ensure()
    writers, count = Writers(release.cluster), 0
    end = time.monotonic() + release.minutes * 60
    while count < len(FAULTS) or time.monotonic() < end:
        turn, index = divmod(count, len(FAULTS))
        fault, node, start = FAULTS[index], release.cluster.nodes[turn % 2], time.monotonic()
        fault(release, node)
        release.wait_ready()
        writers.wait_progress()
        print(f"  {fault.__name__.replace('_', ' ')}: longest pause {writers.pause(start):.1f} s")
        if fault is kill_mount:
            for error in writers.take_errors(node.name):
                expect(error.startswith(RESTART_ERRORS), f"{node.name}: {error}")
        writers.expect_no_errors()
        count += 1

    # Deleted mount pods must serve until the writers stop. Their successors have nothing cached.
    delete_mount_pods("--wait=false")
    for _ in range(4):
        writers.wait_progress()
    writers.stop()
    release.wait_ready()
    print(f"  {count} faults; all {writers.verify()} synced records are intact on both nodes")
