"""File handles, as NFS servers use them.

get PATH            prints the handle of PATH
read PATH HANDLE    prints the contents of the file, or the names in the directory, that the handle
                    refers to in the file system at PATH; or the error
"""

import ctypes
import errno
import os
import sys

BYTES_MAX = 128


class Handle(ctypes.Structure):
    _fields_ = [
        ("bytes", ctypes.c_uint),
        ("type", ctypes.c_int),
        ("data", ctypes.c_ubyte * BYTES_MAX),
    ]


libc = ctypes.CDLL(None, use_errno=True)
handle = Handle(bytes=BYTES_MAX)

if sys.argv[1] == "get":
    mount = ctypes.c_int()
    path = os.fsencode(sys.argv[2])
    if libc.name_to_handle_at(-100, path, ctypes.byref(handle), ctypes.byref(mount), 0) != 0:
        sys.exit(errno.errorcode[ctypes.get_errno()])
    print(handle.type, bytes(handle.data[: handle.bytes]).hex())
else:
    kind, data = sys.argv[3].split()
    data = bytes.fromhex(data)
    handle.type, handle.bytes = int(kind), len(data)
    handle.data[: len(data)] = data
    at = os.open(sys.argv[2], os.O_RDONLY)
    found = libc.open_by_handle_at(at, ctypes.byref(handle), os.O_RDONLY)
    if found < 0:
        print(errno.errorcode[ctypes.get_errno()])
    elif os.path.isdir(f"/proc/self/fd/{found}"):
        print(os.readlink(f"/proc/self/fd/{found}"), *sorted(os.listdir(found)))
    else:
        print(os.read(found, 1000).decode())
