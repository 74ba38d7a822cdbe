"""The value of an inode item."""

import struct

from errors import demand

KINDS = {0o010000: 0, 0o020000: 1, 0o040000: 2, 0o060000: 3, 0o100000: 4, 0o120000: 5, 0o140000: 6}
DIRECTORY, REGULAR, SYMLINK = 2, 4, 5
SEALED, COUNTED, ALLOCATED = 16, 32, 256


class Inode:
    """An inode, with room for the items that belong to it."""

    def __init__(self, ino: int, value: bytes) -> None:
        demand(len(value) in (144, 148, 152), f"inode {ino}: size")
        self.project = int.from_bytes(value[144:148], "little")
        self.sectors = int.from_bytes(value[148:], "little")
        demand(len(value) == 144 or any(value[-4:]), f"inode {ino}: the last field")
        (version, _, self.flags, self.size, self.meta_seq, self.data_seq, _, self.online,
         self.offline, self.next_pos, self.next_xattr, self.nlink, self.uid, self.gid, self.mode,
         self.rdev, self.unwritten) = struct.unpack_from("<HHI8QIIIIII", value)
        times = [struct.unpack_from("<qI", value, at) for at in (96, 108, 120, 132)]
        self.atime, self.ctime, self.mtime, self.crtime = times
        demand(version == 1 + (len(value) - 144) // 4, f"inode {ino}: version")
        self.unit_shift, self.checksums, self.marked = value[3], {}, []
        demand(value[2] <= 8 and self.unit_shift in (0, 12, 16), f"inode {ino}: checksum fields")
        demand(all(nsec < 10 ** 9 for _, nsec in times), f"inode {ino}: a time")
        demand(self.flags < 512, f"inode {ino}: flags")
        demand(self.mode & 0o170000 in KINDS, f"inode {ino}: mode {self.mode:o}")
        self.ino, self.kind = ino, KINDS[self.mode & 0o170000]
        demand(self.kind == REGULAR or not self.flags & SEALED, f"inode {ino}: sealed")
        demand(self.flags & SEALED or not (self.offline and self.size), f"inode {ino}: unsealed")
        demand(self.rdev == 0 or self.kind in (1, 3), f"inode {ino}: rdev")
        demand(self.size == 0 or self.kind in (DIRECTORY, REGULAR, SYMLINK), f"inode {ino}: size")
        # The inode's items: extents by last block, parts by number, entries by position.
        self.extents, self.target, self.xattrs, self.entries, self.by_name = [], [], {}, {}, {}
        self.backs = []
