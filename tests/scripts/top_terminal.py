"""Runs `PROGRAM top PATH` on a terminal of 80x24, and ends it in each way. Prints one screen."""

import fcntl
import os
import pty
import signal
import struct
import subprocess
import sys
import termios

ENTER, LEAVE, ERASE = b"\x1b[?1049h", b"\x1b[?1049l", b"\x1b[H\x1b[J"
program, path = sys.argv[1:]
keyboard, terminal = pty.openpty()
fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", 24, 80, 0, 0))
settings = termios.tcgetattr(terminal)
signal.alarm(240)


def read_until(end):
    text = b""
    while not text.endswith(end):
        text += os.read(keyboard, 1)
    return text.removesuffix(end).decode()


def start(interval):
    top = subprocess.Popen([program, "top", "--interval", interval, path], stdin=terminal,
                           stdout=terminal, start_new_session=True,
                           preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0))
    read_until(ENTER)
    return top


def leave(key):
    os.write(keyboard, key)
    read_until(LEAVE)


top = start("1")
read_until(b"HOST")
print("HOST" + read_until(ERASE))
leave(b"\x03")
assert top.wait() == -signal.SIGINT and termios.tcgetattr(terminal) == settings

top = start("1h")
leave(b"\x1a")
os.waitpid(top.pid, os.WUNTRACED)
assert termios.tcgetattr(terminal) == settings
top.send_signal(signal.SIGCONT)
read_until(ENTER)
leave(b"q")
assert top.wait() == 0 and termios.tcgetattr(terminal) == settings
