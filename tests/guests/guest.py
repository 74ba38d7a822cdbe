"""One Linux guest under QEMU: its power, its links, and commands inside it.

The calling process must be in a network namespace of its own. Guest N has the address 10.X.0.N on
each network X of NETWORKS.
"""

import base64
import json
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Optional

from image import Image, run

# The control network is never cut.
NETWORKS = {"cluster": 77, "storage": 78, "control": 79}
AGENT_PORT = 7777
# A limit for steps that cannot take long unless they hang.
TIMEOUT_S = 300.0
KERNEL_OPTIONS = """console=ttyS0 rw net.ifnames=0 loglevel=5 panic=1 no_timer_check tsc=reliable
    mitigations=off cryptomgr.notests systemd.default_timeout_start_sec=600""".split()


class Failure(Exception):
    """A guest or the cluster did not do what it must."""


def until(what: str, holds: Callable[[], object], limit_s: float = TIMEOUT_S) -> None:
    """Polls until the condition holds."""
    deadline = time.monotonic() + limit_s
    while not holds():
        if time.monotonic() > deadline:
            raise Failure(f"waited {limit_s:.0f} s in vain until {what}")
        time.sleep(0.25)


def create_networks() -> None:
    """Creates a bridge for each network. This machine has an address only on the control one."""
    run("ip", "link", "set", "lo", "up")
    for name in NETWORKS:
        run("ip", "link", "add", name, "up", "type", "bridge")
    run("ip", "address", "add", f"10.{NETWORKS['control']}.0.254/24", "dev", "control")


@dataclass(frozen=True)
class Hardware:
    """What all guests of a run have in common."""

    image: Image
    directory: Path
    accel: str
    cores: int


class Guest:
    """A virtual machine whose root file system outlasts a power cut."""

    def __init__(self, number: int, hardware: Hardware, kernel: str, disk: Optional[Path]) -> None:
        """Creates the guest, powered off. `disk` appears in it as /dev/vdb."""
        self.number, self.name = number, f"host{number}"
        self.hardware, self.kernel, self.disk = hardware, kernel, disk
        self.process: Optional[subprocess.Popen[bytes]] = None
        run("cp", "--reflink=auto", hardware.image.disk, self.file("root"))
        for network in NETWORKS:
            run("ip", "tuntap", "add", f"{network}{number}", "mode", "tap")

    def file(self, suffix: str) -> Path:
        """A file of this guest on this machine."""
        return self.hardware.directory / f"{self.name}.{suffix}"

    def address(self, network: str) -> str:
        """The guest's address on a network."""
        return f"10.{NETWORKS[network]}.0.{self.number}"

    def power_on(self) -> None:
        """Starts the boot; `wait` waits for its end."""
        hardware, uuid = self.hardware, f"00000000-0000-4000-8000-{self.number:012}"
        vmlinuz, initrd = hardware.image.kernel(self.kernel)
        # With a thread for each core, TCG crashes Linux when that patches its own code.
        accel = {"tcg": "tcg,thread=single", "kvm": "kvm"}[hardware.accel]
        options = f"""-machine q35 -accel {accel} -smp {hardware.cores} -m 1536
            -cpu {"host" if hardware.accel == "kvm" else "Westmere"} -uuid {uuid}
            -nodefaults -display none -no-reboot -device virtio-rng-pci
            -serial chardev:console -device virtio-blk-pci,drive=root""".split()
        options += ["-qmp", f"unix:{self.name}.qmp,server=on,wait=off"]
        options += ["-chardev", f"file,id=console,path={self.name}.console,append=on"]
        options += ["-drive", f"id=root,file={self.name}.root,format=raw,if=none,cache=unsafe"]
        if self.disk:
            drive = f"id=disk,file={self.disk.name},format=raw,if=none,file.locking=off"
            options += ["-drive", drive, "-device", "virtio-blk-pci,drive=disk,share-rw=on"]
        for network, octet in NETWORKS.items():
            run("ip", "link", "set", f"{network}{self.number}", "master", network, "up")
            tap = f"tap,id={network},ifname={network}{self.number},script=no,downscript=no"
            card = f"virtio-net-pci,netdev={network},mac=52:54:00:00:{octet}:{self.number:02}"
            options += ["-netdev", tap, "-device", card]
        identity = [f"systemd.hostname={self.name}", f"systemd.machine_id={uuid.replace('-', '')}"]
        options += ["-kernel", str(vmlinuz), "-initrd", str(initrd)]
        options += ["-append", " ".join(KERNEL_OPTIONS + identity)]
        self.process = subprocess.Popen(
            ["qemu-system-x86_64", *options],
            cwd=hardware.directory,
            stdin=subprocess.DEVNULL,
            process_group=0,
        )

    def wait(self) -> None:
        """Waits until the guest runs commands."""

        def answers() -> bool:
            if not self.process or self.process.poll() is not None:
                raise Failure(f"{self.name} has stopped: see its console among the logs")
            try:
                return self.attempt("true", limit_s=5)[0] == 0
            except Failure:
                return False

        until(f"{self.name} has booted", answers)

    def power_off(self) -> None:
        """Cuts the power."""
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def monitor(self, command: str, **arguments: object) -> None:
        """Executes a command of QEMU's machine protocol."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT_S)
            connection.connect(str(self.file("qmp")))
            stream = connection.makefile("rw")
            stream.readline()
            for name, values in ("qmp_capabilities", {}), (command, arguments):
                print(json.dumps({"execute": name, "arguments": values}), file=stream, flush=True)
                reply = next(line for line in map(json.loads, stream) if "event" not in line)
                if "error" in reply:
                    raise Failure(f"QEMU refused {name}: {reply['error']}")

    def pause(self) -> None:
        """Stops the guest's processors."""
        self.monitor("stop")

    def resume(self) -> None:
        """Ends a pause."""
        self.monitor("cont")

    def unplug(self, network: str = "cluster") -> None:
        """Pulls the cable: the guest's interface loses its carrier."""
        self.monitor("set_link", name=network, up=False)

    def cut(self, network: str = "cluster") -> None:
        """Drops the guest's traffic in the switch: its interface keeps its carrier."""
        run("ip", "link", "set", f"{network}{self.number}", "nomaster")

    def reconnect(self, network: str = "cluster") -> None:
        """Undoes `unplug` and `cut`."""
        run("ip", "link", "set", f"{network}{self.number}", "master", network)
        self.monitor("set_link", name=network, up=True)

    def lines(self, script: str, data: bytes, limit_s: Optional[float]) -> Iterator[str]:
        """Runs a script, and yields its output. The last line ends with its exit status."""
        try:
            with socket.create_connection((self.address("control"), AGENT_PORT), limit_s) as agent:
                agent.sendall(base64.b64encode(script.encode()) + b"\n" + data)
                agent.shutdown(socket.SHUT_WR)
                for line in agent.makefile(errors="replace", newline="\n"):
                    yield line
                    if "\x1e" in line:
                        return
        except OSError as error:
            raise Failure(f"{self.name}: {script}: {error}") from error
        raise Failure(f"{self.name}: {script}: the connection was closed")

    def attempt(
        self, script: str, data: bytes = b"", limit_s: float = TIMEOUT_S
    ) -> tuple[int, str]:
        """Runs a script with `data` as its input, and returns its exit status and output."""
        output, _, status = "".join(self.lines(script, data, limit_s)).rpartition("\x1e")
        return int(status), output.rstrip()

    def sh(self, script: str, data: bytes = b"") -> str:
        """Runs a script, every command of which must succeed, and returns its output."""
        status, output = self.attempt("set -e -o pipefail\n" + script, data)
        if status != 0:
            raise Failure(f"{self.name}: {script}: exit status {status}\n{output}")
        return output

    def put(self, source: Path, destination: str) -> None:
        """Copies an executable file into the guest, durably."""
        new = destination + ".new"
        self.sh(f"cat > {new}; chmod +x {new}; mv {new} {destination}; sync", source.read_bytes())


class Job:
    """A program that runs in the background in a guest, and what it has printed."""

    def __init__(self, guest: Guest, command: str) -> None:
        """Starts the command."""
        self.guest = guest
        self.output: list[str] = []
        self.ended = False
        lines = guest.lines(f"echo $$; exec {command}", b"", None)
        self.pid = int(next(lines))
        threading.Thread(target=self.listen, args=[lines], daemon=True).start()

    def listen(self, lines: Iterator[str]) -> None:
        """Collects the output until the program or its guest ends."""
        try:
            for line in lines:
                self.output.append(line.partition("\x1e")[0].strip())
        except Failure as failure:
            self.output.append(f"lost {failure}")
        self.ended = True

    def said(self, word: str) -> list[str]:
        """The rest of each line that begins with the word."""
        return [line.partition(" ")[2] for line in self.output if line.split()[:1] == [word]]

    def stop(self) -> None:
        """Terminates the program, and waits for the end of its output."""
        if not self.ended:
            self.guest.attempt(f"kill {self.pid}")
        until(f"process {self.pid} of {self.guest.name} has ended", lambda: self.ended)
