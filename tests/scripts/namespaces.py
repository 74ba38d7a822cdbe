"""File operations by root of a user namespace in the directory ARGV[1], with their results.

With ARGV[2], the directory is accessed through an ID-mapped mount.
"""

import ctypes
import os
import struct
import sys

CLONE_NEWUSER = 0x10000000
OPEN_TREE, MOUNT_SETATTR = 428, 442
AT_FDCWD, AT_EMPTY_PATH, OPEN_TREE_CLONE, MOUNT_ATTR_IDMAP = -100, 0x1000, 1, 0x100000
MAP = "0 100000 65536"

libc = ctypes.CDLL(None)
at, mapped = sys.argv[1], len(sys.argv) > 2
os.chmod(at, 0o777)
open(f"{at}/foreign", "w").close()


def steps():
    """The steps of a tool that unpacks a container image."""
    yield "make", lambda: open("mine", "w").close()
    yield "give", lambda: os.chown("mine", 5, 6)
    yield "set-ID", lambda: os.chmod("mine", 0o6755)
    yield "date", lambda: os.utime("mine", (5, 5))
    yield "give on", lambda: os.chown("mine", 7, -1)
    yield "make a directory", lambda: os.mkdir("dir")
    yield "give a directory", lambda: os.chown("dir", 5, 6)
    yield "fill it", lambda: open("dir/file", "w").close()
    yield "give what is another's", lambda: os.chown("foreign", 5, 6)
    yield "change what is another's", lambda: os.chmod("foreign", 0o777)
    yield "give to an unmapped user", lambda: os.chown("mine", 70000, -1)
    yield "become a user", lambda: os.setuid(5)
    yield "change its own", lambda: os.chmod("dir", 0o700)
    yield "change that of another user", lambda: os.chmod("mine", 0o777)
    yield "take it", lambda: os.chown("mine", 5, -1)


seen = libc.syscall(OPEN_TREE, AT_FDCWD, at.encode(), OPEN_TREE_CLONE) if mapped else at
(told, tell), (ready, start) = os.pipe(), os.pipe()
child = os.fork()
if child == 0:
    assert libc.unshare(CLONE_NEWUSER) == 0
    os.write(tell, b"x")
    os.read(ready, 1)
    os.setgid(0)
    os.setuid(0)
    os.chdir(seen)
    for name, step in steps():
        try:
            step()
            print(name, "done", flush=True)
        except OSError as error:
            print(name, error.strerror, flush=True)
    os._exit(0)
os.read(told, 1)
for ids in "uid_map", "gid_map":
    with open(f"/proc/{child}/{ids}", "w") as file:
        file.write(MAP)
if mapped:
    how = struct.pack("4Q", MOUNT_ATTR_IDMAP, 0, 0, os.open(f"/proc/{child}/ns/user", os.O_RDONLY))
    print("mapped", libc.syscall(MOUNT_SETATTR, seen, b"", AT_EMPTY_PATH, how, len(how)) == 0)
os.write(start, b"x")
assert os.waitpid(child, 0)[1] == 0
for name in "mine", "dir", "dir/file", "foreign":
    found = os.stat(f"{at}/{name}")
    print(name, found.st_uid, found.st_gid, oct(found.st_mode))
