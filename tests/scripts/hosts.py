"""Hosts on one machine: each has a network namespace, and a loop device as its path to one disk.

For scripts that run as root. The program is $OUTRIDER, or `outrider`. All resources are released
when the cluster's `with` block ends.
"""

import contextlib
import fcntl
import json
import os
import signal
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Callable, Optional, Sequence

OUTRIDER = os.environ.get("OUTRIDER", "outrider")
LOOP_SET_STATUS64, LOOP_GET_STATUS64, SIZE_LIMIT_AT = 0x4C04, 0x4C05, 32


def run(*command: object, **how: Any) -> str:
    """The output of a command that must succeed."""
    words = [str(word) for word in command]
    done = subprocess.run(words, text=True, capture_output=True, timeout=300, **how)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(words)}: {done.stdout}{done.stderr}")
    return done.stdout.strip()


def until(what: str, is_so: Callable[[], object], seconds: float = 90) -> None:
    """Polls until a condition holds."""
    end = time.monotonic() + seconds
    while not is_so():
        if time.monotonic() > end:
            raise TimeoutError(f"waited in vain until {what}")
        time.sleep(0.005)


def family(pid: int) -> list[int]:
    """A process's descendants, followed by the process."""
    children: list[str] = []
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            children += (task / "children").read_text().split()
    return [each for child in children for each in family(int(child))] + [pid]


def send(pids: list[int], number: int) -> None:
    """Signals those of the processes that still exist."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


class Host:
    """A machine that runs the server of a slot, or a mount."""

    def __init__(self, cluster: "Cluster", number: int, slot: Optional[int]) -> None:
        self.slot, self.options = slot, "rw"
        self.server_options: list[str] = []
        self.at, self.log = cluster.dir / f"mnt{number}", cluster.dir / f"log{number}"
        self.at.mkdir()
        self.switch, self.port = cluster.net, f"port{number}"
        self.net = cluster.namespace(str(number))
        run("ip", "-n", self.switch, "link", "add", self.port, "master", "bridge0", "up",
            "type", "veth", "peer", "eth0", "netns", self.net)
        run("ip", "-n", self.net, "address", "add", f"10.77.0.{number + 1}/24", "dev", "eth0")
        run("ip", "-n", self.net, "link", "set", "eth0", "up")
        self.device = cluster.loop(cluster.disk)
        self.process: Optional[subprocess.Popen[bytes]] = None
        cluster.callback(self.lose_power)

    def command(self, *words: object) -> list[str]:
        """The program's command line on this host."""
        return ["nsenter", f"--net=/run/netns/{self.net}", OUTRIDER, *map(str, words)]

    def ask(self, *words: object) -> Any:
        """The JSON output of a command of the program."""
        return json.loads(run(*self.command(*words, "--json")))

    def start(self) -> None:
        """Starts or restarts its node. Waits until a mount is ready."""
        self.lose_power()
        if self.slot is None:
            words = self.command("mount", "-f", "-o", self.options, self.device, self.at)
        else:
            words = self.command("server", "--slot", self.slot, *self.server_options, self.device)
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(words, stderr=log)
        if self.slot is None:
            until(f"{self.at} is mounted", self.is_mounted)

    def is_mounted(self) -> bool:
        """Whether the kernel has a mount there, alive or not."""
        return f" {self.at} " in Path("/proc/mounts").read_text()

    def pids(self) -> list[int]:
        """Its processes, watchdog first; none if the node has exited."""
        is_running = self.process is not None and self.process.poll() is None
        return family(self.process.pid) if self.process and is_running else []

    def end(self, number: int) -> None:
        """Ends only the node's process, so that the watchdog sees it exit."""
        if self.process:
            if number == signal.SIGKILL:
                # A watchdog that has been signalled reports the exit, and starts no other process.
                send(self.pids()[:-1], signal.SIGTERM)
            self.process.send_signal(number)
            self.process.wait(90)

    def lose_power(self) -> None:
        """Kills all its processes, so that the exit is not reported."""
        pids = self.pids()
        send(pids, signal.SIGSTOP)
        send(pids, signal.SIGKILL)
        self.end(signal.SIGKILL)
        if self.is_mounted():
            run("umount", "--lazy", "--internal-only", "--no-canonicalize", self.at)

    def plug_network(self, is_plugged: bool) -> None:
        """Disconnects or reconnects its network."""
        run("ip", "-n", self.switch, "link", "set", self.port, "up" if is_plugged else "down")

    def plug_device(self, is_plugged: bool) -> None:
        """Makes all its reads and writes fail, or work again."""
        with open(self.device, "rb") as device:
            status = bytearray(232)
            fcntl.ioctl(device, LOOP_GET_STATUS64, status)
            struct.pack_into("<Q", status, SIZE_LIMIT_AT, 0 if is_plugged else 512)
            fcntl.ioctl(device, LOOP_SET_STATUS64, status)


class Cluster(contextlib.ExitStack):
    """A new volume of so many MiB with its hosts, all started."""

    def __init__(
        self,
        servers: int,
        mounts: int,
        mib: int,
        mkfs: Sequence[str] = (OUTRIDER, "mkfs"),
        server: type[Host] = Host,
    ) -> None:
        super().__init__()
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
        try:
            self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="outrider-")))
            self.dir.chmod(0o755)
            self.push(self.tell_failure)
            self.disk = self.file("disk", mib)
            voters = [f"-Q{slot},10.77.0.{slot + 1},7000" for slot in range(servers)]
            run(*mkfs, "--recovery-ms", 11000, *voters, self.disk)
            run(OUTRIDER, "tune", "--io-lifetime-ms", 3000, self.disk)
            self.net = self.namespace("switch")
            run("ip", "-n", self.net, "link", "add", "bridge0", "up", "type", "bridge")
            self.servers = [server(self, slot, slot) for slot in range(servers)]
            self.mounts = [Host(self, servers + at, None) for at in range(mounts)]
            for host in self.servers + self.mounts:
                host.start()
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise

    def tell_failure(self, failure: object, *_: object) -> None:
        """Prints the end of each log after a failure."""
        for log in sorted(self.dir.glob("log*")) if failure else []:
            print(log.name, *log.read_text().splitlines()[-12:], sep="\n  ", file=sys.stderr)

    def file(self, name: str, mib: int) -> Path:
        """A fully written file, so that no later write has to allocate."""
        path = self.dir / name
        run("dd", "if=/dev/zero", f"of={path}", "bs=1M", f"count={mib}", "oflag=direct")
        return path

    def loop(self, file: Path) -> str:
        """A loop device over it."""
        device = run("losetup", "--find", "--show", "--direct-io=on", file)
        self.callback(run, "losetup", "--detach", device)
        return device

    def namespace(self, name: str) -> str:
        """A network namespace."""
        name = f"{self.dir.name}-{name}"
        run("ip", "netns", "add", name)
        self.callback(run, "ip", "netns", "delete", name)
        run("ip", "-n", name, "link", "set", "lo", "up")
        return name

    def said(self, words: str) -> list[str]:
        """The lines of the servers' logs that contain these words."""
        lines = (line for host in self.servers for line in host.log.read_text().splitlines())
        return [line for line in lines if words in line]

    def check(self) -> str:
        """Shuts all hosts down cleanly. The volume must then be clean and have no loans."""
        for host in self.mounts:
            host.end(signal.SIGTERM)
        first = self.servers[0]
        for dead in first.ask("print", first.device, "clients")["clients"]["mounted"]:
            run(*first.command("fenced", first.device, dead["client"]))
        for host in self.servers:
            host.end(signal.SIGTERM)
        found = first.ask("check", first.device)
        lent = found["counts"]["blocks"]["lent"]
        waiting = first.ask("print", first.device, "alloc")["alloc"]["quarantine"]
        if lent or any("client" in each for each in waiting) or self.said("last syncs are lost"):
            raise RuntimeError(f"{found}, {waiting}, {self.said('last syncs are lost')}")
        return f"check: clean, {found['counts']['inodes']} inodes, no block is left with a mount"
