"""Prints one line for each file below a directory: `list.py DIR`, as root."""

import os
import stat
import sys
import zlib

os.chdir(sys.argv[1])


def line(name):
    found = os.lstat(name)
    parts = [
        ascii(name),
        stat.filemode(found.st_mode),
        f"{found.st_uid}:{found.st_gid}",
        f"links={found.st_nlink}",
        f"size={found.st_size}",
        f"mtime={found.st_mtime_ns}",
    ]
    if stat.S_ISLNK(found.st_mode):
        parts.append(f"target={zlib.crc32(os.fsencode(os.readlink(name))):08x}")
    elif stat.S_ISREG(found.st_mode):
        with open(name, "rb") as file:
            parts.append(f"content={zlib.crc32(file.read()):08x}")
    elif stat.S_ISCHR(found.st_mode) or stat.S_ISBLK(found.st_mode):
        parts.append(f"device={os.major(found.st_rdev)}:{os.minor(found.st_rdev)}")
    for attribute in sorted(os.listxattr(name, follow_symlinks=False)):
        value = os.getxattr(name, attribute, follow_symlinks=False)
        parts.append(f"{attribute}={zlib.crc32(value):08x}")
    return " ".join(parts)


names = [
    os.path.relpath(os.path.join(folder, name))
    for folder, folders, files in os.walk(".")
    for name in folders + files
]
print("\n".join(line(name) for name in sorted(names)))
