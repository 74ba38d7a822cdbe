"""Helm's verbs with `--wait`: after a failed install, and from the previous release."""

import json
import time

import api
from commands import expect, expect_equal, expect_refusal, run, wait
from disk import DEVICE
from images import NEXT
from pods import create_claim, create_pod, pod_spec, volume_of
from release import CHART, Release, helm, own_pods, wait_metric
from writers import Writers


def change(values: str, *options: str) -> None:
    helm("upgrade", "outrider", CHART, "--reuse-values", f"--set={values}", *options)


def check_corrected(release: Release) -> None:
    release.discard()
    wrong = f"--set=format=true,device={DEVICE}-typo,image=localhost/typo,imagePullPolicy=Never"
    options = ["--create-namespace", "--wait", "--timeout=5s", wrong]
    expect_refusal("INSTALLATION FAILED", helm, "install", "outrider", CHART, *options)
    change(f"image={NEXT}")
    wait("an event with the cause", lambda: f"{DEVICE}-typo" in api.warnings("outrider-server-0"))
    change(f"device={DEVICE}", "--wait")
    create_claim("first")
    pod = create_pod("first", pod_spec("first", "n1")).ready()
    features = run(release.outrider, "status", "--json", release.cluster.device)
    expect("metadata-quotas" in json.loads(features)["features"], "metadata is not charged")

    # A server that never starts holds a StatefulSet's rollout, also that of the way back.
    change("server.options={--typo}")
    wait("a failing server", lambda: "has exited" in api.warnings("outrider-server-1"))
    helm("rollback", "outrider", "--wait")
    typo = ["mount.options={typo}", "--wait", "--timeout=20s"]
    expect_refusal("UPGRADE FAILED", change, *typo)
    mount = own_pods("mount")[0]["metadata"]["name"]
    wait("an event with the option", lambda: "unknown mount option typo" in api.warnings(mount))
    change("mount.options={datacache=128}", "--wait")
    pod.sh("touch /data/file; sync /data/file")
    release.discard()


def check(release: Release) -> None:
    assert release.old, "xtask gives --old for this check"
    image, files = release.old
    chart = files / "chart"
    release.discard()
    release.install(f"format=true,image={image},server.replicas=1", chart)
    helm("upgrade", "outrider", chart, "--reuse-values", "--set=server.replicas=2")
    release.wait_ready()
    create_claim("set", accessModes=["ReadOnlyMany"])
    create_claim("both")
    modes = json.dumps({"spec": {"accessModes": ["ReadOnlyMany", "ReadWriteMany"]}})
    run("kubectl", "patch", "pv", volume_of("both"), "--patch", modes)
    earlier = create_pod("earlier", pod_spec("both", "n2")).ready()
    writers, mounts = Writers(release.cluster), mount_containers()

    def expect_undisturbed(step: str, start: float) -> None:
        writers.wait_progress()
        print(f"  {step}: longest pause {writers.pause(start):.1f} s")
        writers.expect_no_errors()
        expect_equal("the mounts' containers", mount_containers(), mounts)

    start = time.monotonic()
    change(f"image={NEXT}", "--wait")
    release.wait_running(NEXT)
    expect_undisturbed("upgrade", start)
    create_pod("reader", pod_spec("set", "n1")).sh("ls /data")
    create_claim("later")
    create_pod("both", pod_spec("both", "n1")).sh("touch /data/file")
    earlier.sh("ls /data/file")
    expect("AlreadyExists" not in api.warnings("earlier"), "a repeated publish has failed")
    earlier.delete()
    wait_metric("controller", 'outrider_csi_task_failing{task="scrub"} 0')
    wait_metric("controller", "outrider_csi_outdated_mounts 2")

    # The only server must make way for its successor.
    start = time.monotonic()
    change("server.replicas=1,server.requests.cpu=90m", "--wait")
    expect_undisturbed("restart of a single server", start)
    create_pod("later", pod_spec("later", "n2")).sh("touch /data/file")
    writers.stop()
    print(f"  all {writers.verify()} synced records are intact on both nodes")
    release.discard()


def mount_containers() -> set[str]:
    return {pod["status"]["containerStatuses"][0]["containerID"] for pod in own_pods("mount")}
