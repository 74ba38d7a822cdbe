"""Random ACL operations by several users in the directory ARGV[1].

The operations depend only on the seed ARGV[2], not on the file system's results. The script prints
the result of each step, and the final state of all files.
"""

import errno
import os
import random
import struct
import sys

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
USERS, GROUPS = [1234, 1235], [2345, 2346]
# User, group, and one more group.
CALLERS = [(0, 0, 0), (1234, 2345, 2345), (1235, 2346, 2346), (1236, 100, 2345), (1237, 100, 100)]
NAMES = ["a", "b", "c", "dir/a", "dir/b", "dir/sub", "dir/sub/a", "dir/sub/b"]

draw = random.Random(int(sys.argv[2]))
os.chdir(sys.argv[1])


def acl():
    """A random ACL in the kernel's format, usually valid."""
    no_id = 0xFFFF_FFFF
    named = [(2, user) for user in USERS if draw.random() < 0.5]
    groups = [(8, group) for group in GROUPS if draw.random() < 0.5]
    tags = [(1, no_id), *named, (4, no_id), *groups]
    if named or groups or draw.random() < 0.3:
        tags.append((16, no_id))
    tags.append((32, no_id))
    if draw.random() < 0.05:
        tags.pop(draw.randrange(len(tags)))
    entries = (struct.pack("<HHI", tag, draw.randrange(8), name) for tag, name in tags)
    return struct.pack("<I", 2) + b"".join(entries)


def make(path, mode, umask, directory):
    os.umask(umask)
    if directory:
        os.mkdir(path, mode)
    else:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, mode))


def use(path, flags):
    os.close(os.open(path, flags))


def step():
    path, mode, umask = draw.choice(NAMES), draw.randrange(0o1000), draw.choice([0, 0o22, 0o77])
    value, kind = acl(), draw.choice([ACCESS, ACCESS, DEFAULT])
    steps = [
        (4, "make", lambda: make(path, mode | 0o600, umask, draw.random() < 0.4)),
        (1, "chmod", lambda: os.chmod(path, mode)),
        (1, "chown", lambda: os.chown(path, draw.choice(USERS), draw.choice(GROUPS))),
        (4, "set", lambda: os.setxattr(path, kind, value)),
        (1, "unset", lambda: os.removexattr(path, kind)),
        (2, "get", lambda: os.getxattr(path, kind).hex()),
        (4, "read", lambda: use(path, os.O_RDONLY)),
        (4, "write", lambda: use(path, os.O_WRONLY)),
        (1, "search", lambda: os.stat(path + "/.").st_mode),
        (1, "remove", lambda: os.rmdir(path) if os.path.isdir(path) else os.unlink(path)),
    ]
    _, name, act = draw.choices(steps, [weight for weight, _, _ in steps])[0]
    return path, name, act


os.mkdir("dir")
os.chmod(".", 0o777)
os.chmod("dir", 0o777)
for count in range(int(sys.argv[3])):
    caller = draw.choice(CALLERS)
    path, name, act = step()
    state = draw.getstate()
    user, group, other = caller
    os.setgroups([other])
    os.setegid(group)
    os.seteuid(user)
    try:
        ended = act()
    except OSError as error:
        ended = errno.errorcode[error.errno]
    os.seteuid(0)
    os.setegid(0)
    # The next step's random numbers do not depend on how far this step got.
    draw.setstate(state)
    draw.random()
    print(count, user, name, path, ended)

for path in [".", "dir", *NAMES]:
    if os.path.lexists(path):
        found = os.lstat(path)
        lists = [os.getxattr(path, name).hex() for name in sorted(os.listxattr(path))]
        print(path, oct(found.st_mode), found.st_uid, found.st_gid, *lists)
