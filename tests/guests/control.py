#!/usr/bin/python3
"""Acts on the guests of a running `cargo xtask guests`. GUESTS names its socket.

    sh N SCRIPT                 run a script in host N; the disk's target is host 9
    put N FILE DESTINATION      copy a file into it
    off N, on N                 cut its power; boot it and start its server and mount
    pause N, resume N           stop and continue its processors
    unplug N [NETWORK]          take its link down; NETWORK is cluster (the default) or storage
    cut N [NETWORK]             drop its traffic in the switch
    reconnect N [NETWORK]       undo both
"""

import json
import os
import socket
import socketserver
import sys
import threading
from pathlib import Path

from guest import Failure
from hosts import Cluster


def execute(cluster: Cluster, verb: str, number: str, *arguments: str) -> tuple[int, str]:
    """Executes one command, and returns its exit status and output."""
    guest = {str(guest.number): guest for guest in cluster.guests}[number]
    if verb == "sh":
        return guest.attempt(" ".join(arguments))
    if verb == "put":
        guest.put(Path(arguments[0]), arguments[1])
    elif verb == "on":
        guest.reboot()
    elif verb == "off":
        guest.power_off()
    elif verb in ("pause", "resume", "unplug", "cut", "reconnect"):
        getattr(guest, verb)(*arguments)
    else:
        raise KeyError(verb)
    return 0, ""


def serve(cluster: Cluster, path: Path) -> None:
    """Answers commands on a Unix socket, in the background."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            try:
                answer = execute(cluster, *json.loads(self.rfile.readline()))
            except (KeyError, IndexError, TypeError):
                answer = 2, str(__doc__)
            except (Failure, OSError) as failure:
                answer = 1, str(failure)
            self.wfile.write(json.dumps(answer).encode())

    server = socketserver.ThreadingUnixStreamServer(str(path), Handler)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()


def main() -> int:
    """Sends the command in the arguments."""
    words = sys.argv[1:]
    if "GUESTS" not in os.environ or len(words) < 2:
        sys.exit(__doc__)
    if words[0] == "put" and len(words) > 2:
        words[2] = os.path.abspath(words[2])
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.environ["GUESTS"])
        connection.sendall(json.dumps(words).encode() + b"\n")
        status, output = json.load(connection.makefile())
    if output:
        print(output)
    return int(status)


if __name__ == "__main__":
    sys.exit(main())
