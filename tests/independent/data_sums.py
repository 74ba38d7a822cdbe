"""The values of the items that protect file data. Each parser returns None for an invalid one."""

import struct
from typing import Any, Optional

from errors import demand
from hashes import crc32c

BLOCK, ITEM_UNITS, ALL_ONES = 4096, 128, 0xFFFFFFFF


def checksum(data: bytes, before: int = 0) -> int:
    """The CRC-32C register after these bytes, not inverted."""
    return crc32c(data, before ^ ALL_ONES) ^ ALL_ONES


def parse_checksums(index: int, single: int, value: bytes, shift: int) -> Optional[dict[int, int]]:
    """The checksum of each unit that an item has. `single` is 0, or a position plus 1."""
    if len(value) not in range(4, 4 * ITEM_UNITS + 1, 4) or single > ITEM_UNITS:
        return None
    sums = struct.unpack(f"<{len(value) // 4}I", value)

    if single and len(sums) == 16 and shift == 16:
        joined = 0
        for of_block in sums:
            joined = checksum(bytes(BLOCK), joined) ^ of_block
        sums = (joined,)

    if sums[-1] == ALL_ONES or single and len(sums) > 1:
        return None
    first = index * ITEM_UNITS + max(single - 1, 0)
    return {unit: each for unit, each in enumerate(sums, first) if each != ALL_ONES}


def parse_mark(value: bytes) -> Optional[list[range]]:
    """The bytes of each region that is written or doubted."""
    if len(value) not in range(32, 273, 16) or not any(value[-16:]):
        return None
    shift, has_clones, reserved = struct.unpack_from("<BBH", value)
    if not 16 <= shift <= 53 or has_clones > 1 or reserved:
        return None

    pairs = struct.iter_unpack("<QQ", value[16:])
    words = enumerate(written | doubted for written, doubted in pairs)
    regions = (64 * at + bit for at, word in words for bit in range(64) if word >> bit & 1)
    return [range(region << shift, (region + 1) << shift) for region in regions]


def verify_units(inode: Any, data: bytes, units: set[int]) -> None:
    """Requires that each of these units of a file matches its checksum, unless it is marked."""
    size = 1 << inode.unit_shift
    for unit in units & inode.checksums.keys():
        if not any(unit * size in region for region in inode.marked):
            found = checksum(data[unit * size:(unit + 1) * size].ljust(size, b"\0"))
            demand(found == inode.checksums[unit], f"inode {inode.ino}: unit {unit}")
