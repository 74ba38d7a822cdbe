"""The checksum and the keyed hash of the disk format, for read_volume.py."""

import functools
import struct

BLOCK = 4096


def crc_table():
    table = []
    for byte in range(256):
        crc = byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
        table.append(crc)
    return table


TABLE = crc_table()


def advance(register, data):
    for byte in data:
        register = TABLE[(register ^ byte) & 0xFF] ^ register >> 8
    return register


advance_cached = functools.lru_cache(1 << 14)(advance)


def crc32c(data, seed):
    """A CRC is linear, so a block that recurs is summed once, as is each bit of the register."""
    register, whole, zeros = ~seed & 0xFFFFFFFF, len(data) // BLOCK * BLOCK, bytes(BLOCK)
    for at in range(0, whole, BLOCK):
        before, register = register, advance_cached(0, data[at:at + BLOCK])
        for bit in range(32):
            register ^= advance_cached(before & 1 << bit, zeros)
    return ~advance(register, data[whole:]) & 0xFFFFFFFF


# SipHash (Aumasson and Bernstein), with c rounds for each word and d at the end.

MASK = (1 << 64) - 1


def siphash(c, d, key, data):
    k0, k1 = struct.unpack("<QQ", key)
    v = [k0 ^ 0x736F6D6570736575, k1 ^ 0x646F72616E646F6D,
         k0 ^ 0x6C7967656E657261, k1 ^ 0x7465646279746573]

    def rotate(x, bits):
        return (x << bits | x >> 64 - bits) & MASK

    def rounds(count):
        for _ in range(count):
            v[0] = v[0] + v[1] & MASK
            v[1] = rotate(v[1], 13) ^ v[0]
            v[0] = rotate(v[0], 32)
            v[2] = v[2] + v[3] & MASK
            v[3] = rotate(v[3], 16) ^ v[2]
            v[0] = v[0] + v[3] & MASK
            v[3] = rotate(v[3], 21) ^ v[0]
            v[2] = v[2] + v[1] & MASK
            v[1] = rotate(v[1], 17) ^ v[2]
            v[2] = rotate(v[2], 32)

    tail = bytes(data) + bytes(7 - len(data) % 8) + bytes([len(data) & 0xFF])
    for (word,) in struct.iter_unpack("<Q", tail):
        v[3] ^= word
        rounds(c)
        v[0] ^= word
    v[2] ^= 0xFF
    rounds(d)
    return v[0] ^ v[1] ^ v[2] ^ v[3]
