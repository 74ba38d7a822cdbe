"""The control plane and two nodes, which end with the caller: process 1 of new namespaces."""

import contextlib
import json
import os
import secrets
import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path

import api
from commands import HERE, Failure, Word, expect, run, wait
from disk import DEVICE, Disk

UNSHARE = "unshare --mount --net --pid --uts --ipc --fork --kill-child --mount-proc".split()
NSENTER = "nsenter --mount --net --pid --uts --ipc --target".split()


def child_of(pid: int) -> int:
    """Process 1 of the namespaces that this `unshare` has made."""
    return int(wait("unshare to fork", lambda: run("pgrep", "--parent", str(pid)), 10))


@dataclass
class Node:
    name: str
    init: int

    def sh(self, script: str, seconds: float = 60) -> str:
        return run(*NSENTER, str(self.init), "sh", "-ec", script, seconds=seconds)

    def processes(self, program: str, command: str) -> list[int]:
        """The processes in the node's pid namespace that run this command of the program."""
        namespace, found = os.readlink(f"/proc/{self.init}/ns/pid"), []
        for process in Path("/proc").glob("[0-9]*"):
            # A process may exit meanwhile.
            with contextlib.suppress(OSError):
                name = (process / "exe").readlink().name.removesuffix(" (deleted)")
                words = (process / "cmdline").read_text().split("\0")
                if name == program and words[1:2] == [command]:
                    if os.readlink(process / "ns/pid") == namespace:
                        found.append(int(process.name))
        return found

    def first_process(self, pod: api.Object) -> str:
        """The node's pid of the process that kubelet signals."""
        name = pod["status"]["containerStatuses"][0]["containerID"].split("/")[-1]
        return self.sh(f"cat /run/containerd/io.containerd.runtime.v2.task/k8s.io/{name}/init.pid")

    def container(self, pod: api.Object) -> list[str]:
        """The node's pids of a pod's container. Without cgroups, its mount namespace tells."""
        return self.sh(f"pgrep --nslist mnt --ns {self.first_process(pod)}").split()

    def signal(self, pids: list[str], *signals: str) -> None:
        """Sends each signal to those of the processes that still exist."""
        self.sh("; ".join(f"kill -{name} {' '.join(pids)} || true" for name in signals))


class Cluster:
    def __init__(self, state: Path, directory: Path) -> None:
        self.state, self.tools, self.logs = state, directory / "tools", directory / "logs"
        self.disk = Disk(state / "disk")
        # The disk as a host outside the cluster sees it.
        self.device = self.disk.attach()
        self.nodes: list[Node] = []

    def start(self) -> None:
        self.isolate()
        self.write_credentials()
        self.start_control_plane()
        self.nodes = [self.boot(number, f"n{number}") for number in (1, 2)]
        wait("the nodes", lambda: sum(map(api.is_ready, api.items("nodes"))) == 2)
        wait("untainted nodes", lambda: all("taints" not in n["spec"] for n in api.items("nodes")))
        wait("the service account", lambda: api.get("namespaces/default/serviceaccounts/default"))

    def spawn(self, name: str, *words: Word, cwd: Path | None = None) -> "subprocess.Popen[bytes]":
        """Starts a process with a log of this name."""
        with open(self.logs / f"{name}.log", "ab") as log:
            return subprocess.Popen(words, stdout=log, stderr=log, cwd=cwd or self.state)

    def isolate(self) -> None:
        """Makes the host's sysctls and cgroups read-only, and creates the network."""
        expect(os.getpid() == 1, "the cluster needs its own namespaces")
        run("mount", "--no-mtab", "-t", "tmpfs", "run", "/run")
        run("mount", "--bind", "/proc/sys", "/proc/sys")
        for path in ["/proc/sys", *run("findmnt", "-Rnro", "TARGET", "/sys").split()]:
            run("mount", "-o", "remount,bind,ro", path)
        run(*"ip link set lo up".split())
        run(*"ip link add nodes address 02:00:00:00:00:01 up type bridge".split())
        run(*f"ip address add {api.ADDRESS}/24 dev nodes".split())

    def write_credentials(self) -> None:
        openssl = """openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=authority
            -keyout authority -out certificate"""
        run(*openssl.split(), cwd=self.state)
        # The driver's TLS library does not accept an authority's certificate from a server.
        openssl = f"""openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=apiserver
            -CA certificate -CAkey authority -addext basicConstraints=CA:FALSE
            -addext subjectAltName=IP:{api.ADDRESS} -keyout key -out serving"""
        run(*openssl.split(), cwd=self.state)
        token = secrets.token_hex(16)
        (self.state / "tokens").write_text(f"{token},admin,1,system:masters\n")
        server = {"server": f"https://{api.ADDRESS}", "certificate-authority": "certificate"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "clusters": [{"name": "test", "cluster": server}],
        }
        (self.state / "kubeconfig").touch(0o600)
        (self.state / "kubeconfig").write_text(json.dumps(config))

    def start_control_plane(self) -> None:
        def start(program: str, options: str) -> None:
            self.spawn(program, program, *options.split())

        etcd = "http://127.0.0.1:2379"
        urls = f"--listen-client-urls {etcd} --advertise-client-urls {etcd}"
        start("etcd", f"--data-dir /run/etcd {urls}")
        start(
            "kube-apiserver",
            f"""--etcd-servers {etcd} --advertise-address {api.ADDRESS} --secure-port 443
            --service-cluster-ip-range 192.0.2.0/29 --kubelet-preferred-address-types InternalIP
            --tls-cert-file serving --tls-private-key-file key --token-auth-file tokens
            --authorization-mode RBAC --allow-privileged --service-account-key-file serving
            --service-account-issuer https://{api.ADDRESS}
            --service-account-signing-key-file key""",
        )
        wait("the API server", lambda: api.get("namespaces/default/services/kubernetes"))
        common = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
        start("kube-scheduler", common)
        # At its default rate, binding 1,000 claims takes minutes.
        start(
            "kube-controller-manager",
            f"""{common} --root-ca-file certificate --service-account-private-key-file key
            --flex-volume-plugin-dir flex --kube-api-qps 1000 --kube-api-burst 1000""",
        )

    def boot(self, number: int, name: str) -> Node:
        home = self.state / name
        home.mkdir()
        boot: list[Word] = ["bash", HERE / "node/boot.sh", str(number), self.disk.attach(), DEVICE]
        process = self.spawn(name, *UNSHARE, *boot, self.tools, self.logs / name, cwd=home)
        wait(f"the namespaces of {name}", (home / "unshared").exists, 30)
        init = child_of(process.pid)
        run(*f"ip link add {name} master nodes up type veth peer name eth0 netns {init}".split())
        return Node(name, init)

    def power_off(self, node: Node) -> None:
        """Kills all processes of a node, and takes it off the network."""
        run("ip", "link", "delete", node.name)
        os.kill(node.init, signal.SIGKILL)
        wait(f"the end of {node.name}", lambda: not Path(f"/proc/{node.init}").exists())
        self.nodes.remove(node)

    def replace(self, node: Node) -> None:
        """Boots another machine, with another address, under the name of one that is off."""
        (self.state / node.name).rename(self.state / "n0")
        self.nodes.append(self.boot(3, node.name))
        self.nodes.sort(key=lambda it: it.name)

    def save_objects(self) -> None:
        """Logs the objects and events, if the API server answers."""
        with contextlib.suppress(Failure):
            text = run("kubectl", "get", "nodes,pods,pvc,pv,events", "-A", "-owide", seconds=20)
            (self.logs / "objects.log").write_text(text + "\n")
