"""Fills a mounted volume with one of every kind of item: `fill.py DIR`, as root.

A file's contents follow from its name, so that a reader can verify them.
"""

import os
import stat
import sys

os.chdir(sys.argv[1])
os.umask(0o022)


def text(name, size):
    line = name.encode("ascii", "replace") + b"\n"
    return (line * (size // len(line) + 1))[:size]


def write(name, size, at=0):
    with open(name, "r+b" if os.path.exists(name) else "wb") as file:
        file.seek(at)
        file.write(text(name, size))


modes = {"dir": 0o750, "dir/deep": 0o700, "dir/deep/deeper": 0o755, "sticky": 0o1777}
for name, mode in modes.items():
    os.mkdir(name)
    os.chmod(name, mode)
write("small", 6)
write("empty", 0)
write("dir/medium", 100_000)
write("dir/deep/large", 2_000_000)
write("sparse", 4096, at=700 * 4096)
os.truncate("sparse", 5_000_000)
write("reserved", 10)
fd = os.open("reserved", os.O_RDWR)
os.posix_fallocate(fd, 0, 300_000)
os.close(fd)
os.link("small", "dir/second-name")
os.symlink("small", "link")
os.symlink("x" * 3000, "long-link")
os.mkfifo("fifo")
os.mknod("char", 0o640 | stat.S_IFCHR, os.makedev(1, 3))
os.mknod("block", 0o640 | stat.S_IFBLK, os.makedev(7, 200))
os.chown("dir/medium", 1234, 4321)
os.chmod("dir/medium", 0o4711)
os.setxattr("small", "user.short", b"value")
os.setxattr("small", "user.long", text("long", 60_000))
os.setxattr("dir", "trusted.of-root", b"secret")
write("n" * 255, 1)
write("umlaut \u00e4 and\ttab", 1)
os.mkdir("many")
for number in range(600):
    write(f"many/{number}", number % 7 * 10)
# Names and blocks that are created and deleted again.
write("gone", 500_000)
os.unlink("gone")
for number in range(0, 600, 3):
    os.unlink(f"many/{number}")
    os.rename(f"many/{number + 1}", f"many/moved-{number + 1}")
# Before 1970, and beyond what 32 bits hold.
os.utime("empty", ns=(-14_182_940_876_543_211, -14_182_940_876_543_211))
os.utime("dir/deep", ns=(7_258_118_400_000_000_001, 7_258_118_400_000_000_001))
for name in [".", "dir", "many"]:
    fd = os.open(name, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)
