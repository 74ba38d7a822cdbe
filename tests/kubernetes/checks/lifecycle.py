"""The volume beyond one release: after an uninstall, wiped, and served from outside the cluster."""

import uuid

import api
from commands import expect, expect_equal, expect_refusal, run, wait
from pods import create_claim, create_pod, is_bound, pod_spec, request_claim
from release import CHART, Release, helm, is_mounted, kubectl, trash, trash_entries


def check_uninstall(release: Release) -> None:
    release.ensure()
    create_claim("kept")
    pod = create_pod("before", pod_spec("kept", "n1")).ready()
    expect_refusal("PersistentVolumes of outrider.csi.outrider", helm, "uninstall", "outrider")
    # The user's page gives this remedy for the state `uninstalling`.
    helm("rollback", "outrider", helm("history", "outrider").splitlines()[-1].split()[0])
    helm("upgrade", "outrider", CHART, "--reuse-values")
    pod.sh("echo kept >/data/file")
    release.uninstall()

    release.ensure()
    [entry] = trash_entries("kept")
    run("kubectl", "apply", "-f", "-", stdin=trash("restore", entry, "--class=outrider"))
    create_claim("kept")
    pod = create_pod("after", pod_spec("kept", "n2"))
    expect_equal("the file after a new install", pod.sh("cat /data/file"), "kept")


def check_wiped(release: Release) -> None:
    release.ensure()
    recorded = api.get("namespaces/outrider/configmaps/outrider-volume")["data"]["uuid"]
    release.wipe()
    release.install("format=true")
    request_claim("empty")
    for pod in "outrider-server-0", "ds/outrider-mount":
        wait(f"an error of {pod}", lambda: recorded in kubectl("logs", pod), interval=1)
    print("  " + kubectl("logs", "outrider-server-0", "--tail=1"))
    expect(not is_bound("empty"), "a claim is bound")
    expect(not any(map(is_mounted, release.cluster.nodes)), "a node has a mount")
    release.uninstall()
    expect(release.cluster.disk.is_blank(), "the wiped disk was formatted")
    release.discard()


def check_external(release: Release) -> None:
    release.discard()
    cluster, volume, slot = release.cluster, str(uuid.uuid4()), f"0,{api.ADDRESS},7000"
    run(release.outrider, "mkfs", "-U", volume, "-O", "quotas", "-Q", slot, cluster.device)
    server = cluster.spawn("server", release.outrider, "server", "--slot=0", cluster.device)
    release.install(f"server.replicas=0,uuid={volume}")
    create_claim("outside")
    one, two = (create_pod(f"on-{name}", pod_spec("outside", name)) for name in ("n1", "n2"))
    one.sh("echo text >/data/file")
    expect_equal("the shared file", two.sh("cat /data/file"), "text")
    expect_equal("servers in the cluster", kubectl("get", "statefulsets", "-oname"), "")
    release.uninstall()
    server.terminate()
    expect_equal("the server's exit status", server.wait(60), 0)
    release.discard()
