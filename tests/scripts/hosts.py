"""Volumes, servers and mounts for scripts that run as root. The program `hosts` starts them.

That is $HOSTS, or else cargo builds it from tests/cluster. The nodes run $OUTRIDER, or `outrider`.
All resources are released when a `with` block ends.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Callable, Optional, Sequence

OUTRIDER = os.environ.get("OUTRIDER", "outrider")
MANIFEST = Path(__file__).resolve().parents[2] / "Cargo.toml"
CARGO_RUN = ["cargo", "run", "--quiet", f"--manifest-path={MANIFEST}", "--bin=hosts", "--"]
HOSTS = [os.environ["HOSTS"]] if "HOSTS" in os.environ else CARGO_RUN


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

    def __init__(self, volume: "Volume", slot: Optional[int] = None, *options: str) -> None:
        node = volume.request("add", *([] if slot is None else [slot]))
        self.volume, self.slot, self.options = volume, slot, list(options)
        self.at, self.log, self.device = Path(node["at"]), Path(node["log"]), node["device"]
        self.name, self.address, self.program = node["name"], node["address"], node["command"]

    def request(self, *words: object) -> Any:
        """Has `hosts` act on its node."""
        return self.volume.request(self.name, *words)

    def command(self, *words: object) -> list[str]:
        """The program's command line on this host."""
        return [*self.program, *map(str, words)]

    def ask(self, *words: object) -> Any:
        """The JSON output of a command of the program."""
        return json.loads(run(*self.command(*words, "--json")))

    def start(self) -> None:
        """Starts or restarts its node. Waits until a mount is ready."""
        self.lose_power()
        self.request("start", *self.options)
        if self.slot is None:
            self.request("wait-mounted")

    def pids(self) -> list[int]:
        """Its processes, watchdog first; none if the node has exited."""
        return self.request("pids")

    def end(self, number: int = signal.SIGKILL) -> None:
        """Ends only the node's process, so that the watchdog sees it exit."""
        self.request("kill" if number == signal.SIGKILL else "terminate")

    def lose_power(self) -> None:
        """Kills all its processes, so that the exit is not reported."""
        self.request("lose-power")


class Volume(contextlib.ExitStack):
    """The nodes of the volume on a device, or in the file `volume` of `dir`."""

    def __init__(self, *device: Path) -> None:
        super().__init__()
        # In a session of its own, it outlives Ctrl-C and cleans up.
        self.hosts = subprocess.Popen([*HOSTS, OUTRIDER, *device], stdin=subprocess.PIPE,
                                      stdout=subprocess.PIPE, text=True, start_new_session=True)
        self.callback(self.hosts.communicate, "\n", 150)
        self.dir = Path(self.request("dir"))

    def request(self, *words: object) -> Any:
        """The reply of `hosts` to a request, which must succeed."""
        print(json.dumps([str(word) for word in words]), file=self.hosts.stdin, flush=True)
        reply = json.loads(self.hosts.stdout.readline())
        if "error" in reply:
            raise RuntimeError(reply["error"])
        return reply["ok"]

    def tell_failure(self, failure: object, *_: object) -> None:
        """Prints the end of each log after a failure."""
        for log in sorted(self.dir.glob("*log*")) if failure else []:
            print(log.name, *log.read_text().splitlines()[-12:], sep="\n  ", file=sys.stderr)


class Cluster(Volume):
    """A new volume of so many MiB, whose nodes run in network namespaces and on loop devices."""

    def __init__(
        self,
        servers: int,
        mounts: int,
        mib: int,
        mkfs: Sequence[str] = (OUTRIDER,),
        server: type[Host] = Host,
    ) -> None:
        super().__init__()
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
        try:
            self.dir.chmod(0o755)
            self.push(self.tell_failure)
            self.disk = self.file("volume", mib)
            self.request("switch")
            self.servers = [server(self, slot) for slot in range(servers)]
            self.mounts = [Host(self) for _ in range(mounts)]
            self.request("mkfs", *mkfs, "--recovery-ms", 11000)
            run(OUTRIDER, "tune", "--io-lifetime-ms", 3000, self.disk)
            for host in self.servers + self.mounts:
                host.start()
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise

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
