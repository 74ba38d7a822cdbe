"""One Linux guest: its faults, and workloads inside it."""

import base64
import socket
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Optional

AGENT_PORT = 7777
# A limit for steps that cannot take long unless they hang.
TIMEOUT_S = 300.0


class Failure(Exception):
    """A guest or the cluster did not do what it must."""


def until(what: str, holds: Callable[[], object], limit_s: float = TIMEOUT_S) -> None:
    """Polls until the condition holds."""
    deadline = time.monotonic() + limit_s
    while not holds():
        if time.monotonic() > deadline:
            raise Failure(f"waited {limit_s:.0f} s in vain until {what}")
        time.sleep(0.25)


@dataclass(eq=False)
class Guest:
    """A virtual machine of the program `hosts`, to which `request` sends a request."""

    request: Callable[..., object]
    name: str
    number: int
    console: str
    # By network: cluster, storage and control.
    addresses: dict[str, str]

    def start(self) -> None:
        """Starts the host's server and mount."""
        self.request(self.name, "start")

    def power_off(self) -> None:
        """Cuts the power."""
        self.request(self.name, "lose-power")

    def boot(self) -> None:
        """Boots a host that has lost its power, and starts nothing in it."""
        self.request(self.name, "boot")

    def reboot(self) -> None:
        """Brings back a host that has lost its power."""
        self.request(self.name, "reboot")

    def pause(self) -> None:
        """Stops the guest's processors."""
        self.request(self.name, "monitor", "stop")

    def resume(self) -> None:
        """Ends a pause."""
        self.request(self.name, "monitor", "cont")

    def unplug(self, network: str = "cluster") -> None:
        """Pulls the cable: the guest's interface loses its carrier."""
        self.request(self.name, "unplug", network)

    def cut(self, network: str = "cluster") -> None:
        """Drops the guest's traffic in the switch: its interface keeps its carrier."""
        self.request(self.name, "cut", network)

    def reconnect(self, network: str = "cluster") -> None:
        """Undoes `unplug` and `cut`."""
        self.request(self.name, "plug", network)

    def lines(self, script: str, data: bytes, limit_s: Optional[float]) -> Iterator[str]:
        """Runs a script, and yields its output. The last line ends with its exit status."""
        address = self.addresses["control"], AGENT_PORT
        try:
            with socket.create_connection(address, limit_s) as agent:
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
        self.request(self.name, "put", source, destination)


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
