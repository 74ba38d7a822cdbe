"""Checks of the chart in a Kubernetes cluster in namespaces. `cargo xtask kubernetes` runs this."""

import argparse
import fcntl
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import images
import pods
import tools
from checks import CHECKS
from cluster import NSENTER, UNSHARE, Cluster, child_of
from commands import Failure, expect, run
from disk import remove_loop_devices
from release import Release


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("cargo xtask kubernetes", description=__doc__)
    add = parser.add_argument
    add("checks", nargs="*", metavar="CHECK")
    add("--keep", action="store_true", help="stay until Ctrl-C")
    add("--minutes", type=int, required=True, help="the duration of `faults`")
    add("--image", type=Path, required=True, help="the driver's OCI archive")
    add("--old", nargs=2, help="the previous release's commit and its archive")
    add("--snapshot-crds", type=Path, metavar="DIR", help="the CRDs of VolumeSnapshots")
    add("--directory", type=Path, required=True, help="for the tools, the state and the logs")
    add("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    for name in set(options.checks) - set(CHECKS):
        parser.error(f"{name} is not one of the checks: {', '.join(CHECKS)}")
    if options.snapshot_crds and not any(options.snapshot_crds.glob("*volumesnapshots.yaml")):
        remedy = "give client/config/crd of kubernetes-csi/external-snapshotter"
        parser.error(f"{options.snapshot_crds} has no CRD of VolumeSnapshots: {remedy}")
    options.directory = options.directory.resolve()
    return options


def run_checks(options: argparse.Namespace) -> int:
    """Starts the cluster, and runs the checks until one fails. Returns the exit status."""
    names = options.checks or ([] if options.keep else list(CHECKS))
    cluster, status = Cluster(options.directory / "state", options.directory), 0
    release = Release(cluster, images.build(options.image, cluster.state), options.minutes)
    if options.old:
        commit, archive = options.old
        release.old = images.add_old(Path(archive), commit, cluster.state)
    release.snapshot_crds = options.snapshot_crds
    try:
        cluster.start()
        for name in names:
            print(name)
            start = time.monotonic()
            CHECKS[name](release)
            pods.delete_all()
            print(f"  passed in {time.monotonic() - start:.0f} s")
        if options.keep:
            release.ensure()
        else:
            release.discard()
        print(f"{len(names)} passed")
        (cluster.state / "passed").touch()
    except Failure as failure:
        cluster.save_objects()
        print(f"  FAILED: {failure}\nthe logs are in {cluster.logs}")
        status = 1
    if options.keep:
        print(f"Ctrl-C ends the cluster. Try: {options.directory}/enter kubectl get pods -A")
        signal.pause()
    return status


def run_in_namespaces(directory: Path) -> int:
    """Runs this program again as process 1 of new namespaces, and removes what it leaves."""
    state, enter = directory / "state", directory / "enter"
    for path in state, directory / "logs":
        run("rm", "-rf", "--one-file-system", path)
        path.mkdir(0o700)
    # No proxy, and no other cluster's configuration.
    env = ["env", "-i", f"HOME={state}", f"KUBECONFIG={state}/kubeconfig"]
    env.append(f"PATH={tools.search_path(directory / 'tools')}")
    again = [*env, sys.executable, "-Bu", *sys.argv, "--inside"]
    command = ["setpriv", "--pdeathsig=KILL", *UNSHARE, *again]
    unshare = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
    init = child_of(unshare.pid)
    try:
        words = shlex.join([*NSENTER, str(init), *env])
        enter.write_text(f'#!/bin/sh\nexec {words} env -C "$PWD" TERM="$TERM" "${{@:-bash}}"\n')
        enter.chmod(0o700)
        return 1 if unshare.wait() else 0
    except KeyboardInterrupt:
        os.kill(init, signal.SIGKILL)
        unshare.wait(60)
        return 0 if (state / "passed").exists() else 1
    finally:
        enter.unlink()
        remove_loop_devices(state)
        run("rm", "-rf", "--one-file-system", state)


def main() -> int:
    options = parse()
    if options.inside:
        return run_checks(options)
    expect(os.geteuid() == 0, "the cluster's namespaces need root")
    os.umask(0o022)
    for number in signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, signal.default_int_handler)
    try:
        fcntl.flock(os.open(options.directory, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise Failure(f"another cluster uses {options.directory}: end it first") from None
    tools.fetch(options.directory / "tools")
    return run_in_namespaces(options.directory)


try:
    sys.exit(main())
except Failure as error:
    sys.exit(f"FAILED: {error}")
