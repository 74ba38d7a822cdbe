"""The shared disk: a sparse file, with a loop device for each host."""

import contextlib
import fcntl
import os
from pathlib import Path

from commands import run

# The disk's path on each node.
DEVICE = "/dev/disk/by-id/outrider-test"
BYTES = 32 << 30
LOOP_CTL_REMOVE = 0x4C81


class Disk:
    def __init__(self, file: Path) -> None:
        self.file = file
        self.devices: list[str] = []
        self.wipe()

    def attach(self) -> str:
        """A new loop device, which detaches itself when the cluster ends, even by SIGKILL."""
        device = run("losetup", "--find", "--show", self.file)
        # The kernel defers the detach until the last close.
        os.open(device, os.O_RDONLY)
        run("losetup", "--detach", device)
        self.devices.append(device)
        return device

    def wipe(self) -> None:
        with open(self.file, "wb") as file:
            file.truncate(BYTES)
        for device in self.devices:
            run("blockdev", "--flushbufs", device)

    def is_blank(self) -> bool:
        with open(self.file, "rb") as file:
            return not any(file.read(1 << 20))


def remove_loop_devices(state: Path) -> None:
    """Removes the loop devices that the nodes' mounts have created and, if killed, left."""
    for record in state.glob("n?/run/loop*"):
        # The kernel refuses if the device is gone, or in use again.
        with open("/dev/loop-control") as control, contextlib.suppress(OSError):
            fcntl.ioctl(control, LOOP_CTL_REMOVE, int(record.name.removeprefix("loop")))
