"""Runs in each guest: configures the network, and runs scripts for the control network.

A connection sends one line, a script in base64, and then the script's input. It receives the
script's output, and then a record separator and the exit status.
"""

import os
import re
import socket
import subprocess
from pathlib import Path

WRAPPER = r"""read -r script; bash -c "$(base64 -d <<< "$script")" 2>&1; printf '\036%d\n' $?"""


def configure() -> str:
    """Gives each interface the address that its MAC ends in. Returns the control address."""
    commands = []
    for interface in Path("/sys/class/net").glob("eth*"):
        network, host = (interface / "address").read_text().strip().split(":")[-2:]
        commands.append(f"address replace 10.{network}.0.{int(host)}/24 dev {interface.name}")
        commands.append(f"link set {interface.name} up")
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
    number = re.findall(r"hostname=host(\d)", Path("/proc/cmdline").read_text())[0]
    return f"10.79.0.{number}"


def main() -> None:
    """Serves connections until the guest stops."""
    listener = socket.create_server((configure(), 7777))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.sendto(b"READY=1", os.environ.pop("NOTIFY_SOCKET"))
    while True:
        connection, _ = listener.accept()
        with connection:
            command = ["nice", "-n", "10", "bash", "-c", WRAPPER]
            subprocess.Popen(command, stdin=connection.fileno(), stdout=connection.fileno())


main()
