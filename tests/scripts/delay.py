"""A ProxyCommand for ssh that adds to the round trip, for kernels without netem.

    ssh -o 'ProxyCommand python3 delay.py %h %p MILLISECONDS' HOST

It delays the bytes above TCP, so the windows of ssh and of its command count, but not that of TCP.
"""

import contextlib
import os
import socket
import sys
import time
from queue import Queue
from threading import Thread


def forward(source: int, to: int, seconds: float) -> None:
    """Copies one direction. Its end ends the process."""
    held: Queue[tuple[float, bytes]] = Queue()

    def receive() -> None:
        with contextlib.suppress(ConnectionError):
            while data := os.read(source, 1 << 20):
                held.put((time.monotonic() + seconds, data))
        held.put((0, b""))

    Thread(target=receive).start()
    with contextlib.suppress(ConnectionError), open(to, "wb", closefd=False) as out:
        while (piece := held.get())[1]:
            time.sleep(max(0, piece[0] - time.monotonic()))
            out.write(piece[1])
            out.flush()
    os._exit(0)


def main(host: str, port: str, round_trip_ms: str) -> None:
    """Connects standard input and output to a port."""
    with socket.create_connection((host, int(port))) as link:
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        seconds = float(round_trip_ms) / 2000
        Thread(target=forward, args=(0, link.fileno(), seconds)).start()
        forward(link.fileno(), 1, seconds)


if __name__ == "__main__":
    main(*sys.argv[1:])
