#!/usr/bin/env python3
"""Reads an Outrider volume and prints its contents as JSON.

An independent implementation, written from the format documents alone with Python's standard
library. It verifies every checksum and structure that is reachable from the newest root. At the
first error it prints one line on stderr and exits with status 1.

    read_volume.py [--tree] IMAGE

--tree also prints every path and its contents, also in snapshots.
"""

import json
import struct
import sys

sys.dont_write_bytecode = True
from data_sums import ALL_ONES, parse_checksums, parse_mark, verify_units  # noqa: E402
from errors import Wrong, demand  # noqa: E402
from hashes import MASK, crc32c, siphash  # noqa: E402
from inodes import ALLOCATED, COUNTED, DIRECTORY, REGULAR, SYMLINK, Inode  # noqa: E402

BLOCK = 4096
FIRST = 256


class Volume:
    def __init__(self, path):
        self.file = open(path, "rb")
        self.file.seek(0, 2)
        self.device_blocks = self.file.tell() // BLOCK
        self.seed = 0
        self.fsid = None
        self.owners = {}
        # For each shared block, the references that no extent has accounted for yet.
        self.references, self.saturated = {}, set()

    def read(self, blkno):
        demand(blkno < self.device_blocks, f"block {blkno} lies behind the device's end")
        self.file.seek(blkno * BLOCK)
        return self.file.read(BLOCK)

    def open(self, blkno, magic, seq=None, seed=None):
        """Verifies a metadata block's header and checksum; returns its seq and bytes."""
        data = self.read(blkno)
        crc, kind, fsid, at, found = struct.unpack_from("<I4sQQQ", data)
        seed = self.seed if seed is None else seed
        demand(crc == crc32c(data[4:], seed), f"block {blkno}: checksum")
        demand(kind == magic, f"block {blkno}: {kind} is not {magic}")
        demand(self.fsid in (None, fsid), f"block {blkno}: another volume's")
        demand(at == blkno, f"block {blkno}: written for {at}")
        demand(seq in (None, found), f"block {blkno}: version {found}, not {seq}")
        return found, data

    def claim(self, start, blocks, owner):
        demand(blocks > 0 and FIRST <= start and start + blocks <= self.blocks - 1,
               f"{owner}: {start}+{blocks} lies outside")
        for blkno in range(start, start + blocks):
            demand(blkno not in self.owners,
                   f"block {blkno} belongs to {self.owners.get(blkno)} and to {owner}")
            self.owners[blkno] = owner

    # The super block.

    def read_super(self, blkno):
        generation, data = self.open(blkno, b"ORsb", seed=0)
        demand(data[32:48] == b"Outrider volume\n", "no signature")
        compat, ro_compat, incompat, blocks = struct.unpack_from("<QQQQ", data, 128)
        # Bit 0: attributes may have 65536 bytes, and some are access control lists.
        # Bit 4: journals. Bit 5: settings. Bit 6: parity blocks, and mirrors of nodes and roots.
        # Bits 7, 14, 15 and 19: quotas, clones, snapshots.
        demand(incompat & ~0x1febf1 == 0, f"unknown features {incompat:#x}")
        crc_seed, switches = struct.unpack_from("<II", data, 160)
        demand(not any(data[424:]), "super: reserved bytes")
        demand(switches == 0 or incompat & 0x20, "super: switches without settings")
        (ring,) = struct.unpack_from("<Q", data, 416)
        demand(bool(ring) == bool(incompat & 0x40), "super: the mirror ring")
        demand(16384 <= blocks <= 1 << 52 and blocks <= self.device_blocks, "super: blocks")
        demand(crc_seed != 0, "super: crc_seed")
        label, _, rest = data[64:128].partition(b"\0")
        demand(not any(rest), "super: label")
        limits = struct.unpack_from("<IIIIII", data, 216)
        clients, per_client, locks, lease, recovery, _ = limits
        demand(all(limits) and clients <= 4096 and locks >= per_client, "super: limits")
        demand(100 <= lease <= 60000 and recovery >= 9000 + 2 * lease, "super: times")
        demand(not any(data[240:248]), "super: limits' reserved bytes")
        voters = {}
        for slot in range(7):
            addr, port, zero = struct.unpack_from("<16sH6s", data, 248 + 24 * slot)
            demand(not any(zero), "super: a voter's reserved bytes")
            if port:
                voters[slot] = (addr.hex(), port)
            else:
                demand(not any(addr), "super: an address without a port")
        demand(voters, "super: no voter")
        return {
            "fsid": struct.unpack_from("<Q", data, 8)[0], "generation": generation,
            "uuid": data[48:64].hex(), "label": label.decode("utf-8"), "blocks": blocks,
            "crc_seed": crc_seed, "name_key": data[168:184], "voters": voters,
            "mirror_ring": ring, "rest": data[32:],
        }

    def begin(self):
        found = self.read_super(16)
        self.fsid, self.blocks = found["fsid"], found["blocks"]
        (self.features,) = struct.unpack_from("<Q", found["rest"], 144 - 32)
        self.seed, self.name_key = found["crc_seed"], found["name_key"]
        self.rings = [64]
        if found["mirror_ring"]:
            self.claim(found["mirror_ring"], 64, "the mirror ring")
            self.rings.append(found["mirror_ring"])
        self.node_blocks = len(self.rings)
        return found

    def settings(self, data, offset):
        """The size that a record of settings gives the volume."""
        if not any(data[offset:offset + 40]):
            return self.blocks
        _, _, blocks, _, _, voters, zero = struct.unpack_from("<QQQQIB3s", data, offset)
        demand(self.features & 0x20, "settings without the feature")
        demand(16384 <= blocks <= 1 << 52 and 0 < voters < 128 and not any(zero), "settings")
        return max(blocks, self.blocks)

    # Quorum blocks.

    def read_quorum(self, slot):
        """The state of a quorum block, or None if it is blank."""
        seq, data = self.open(32 + slot, b"ORqu")
        demand(data[148] <= 3, f"slot {slot}: flags")
        demand(not any(data[149:152]) and not any(data[362:]), f"slot {slot}: reserved bytes")
        self.settings(data, 160)
        demand(any(data[160:200]) or not any(data[200:]), f"slot {slot}: fields without settings")
        demand(any(data[232:234]) or not any(data[216:362]), f"slot {slot}: address without port")
        demand(0 not in bytes(data[234:362]).rstrip(b"\0"), f"slot {slot}: host name")
        confirmed_term, = struct.unpack_from("<Q", data, 152)
        term, held, highest, _, _, lease, _ = struct.unpack_from("<QQQQQII", data, 32)
        port, state, number = struct.unpack_from("<HBB", data, 144)
        demand(number == slot, f"slot {slot}: says {number}")
        if seq == 0:
            demand(not any(data[32:147]) and not any(data[148:160]), f"slot {slot}: not blank")
            return None
        demand(seq <= 1 << 48, f"slot {slot}: number of the write")
        demand(state <= 5, f"slot {slot}: state {state}")
        for each in (term, held):
            demand(each == 0 or each & 0xFF == slot, f"slot {slot}: another slot's term")
        demand(term >> 8 <= highest <= 1 << 48, f"slot {slot}: round")
        demand(confirmed_term & 0xFF < 7, f"slot {slot}: slot of the confirmed term")
        demand(confirmed_term >> 8 <= highest, f"slot {slot}: round of the confirmed term")
        demand(1 <= lease <= 60000, f"slot {slot}: lease")
        fits = [term == held == 0, term > held, term == held != 0, term == held != 0,
                term == held != 0, term == held][state]
        demand(fits, f"slot {slot}: terms don't fit state {state}")
        demand(data[148] < 2 or state == 5 and held, f"slot {slot}: vacant in state {state}")
        demand((state == 3) == (port != 0 and any(data[128:144])), f"slot {slot}: endpoint")
        return state

    # Roots.

    def tree(self, data, offset, size):
        blkno, seq, height, zero = struct.unpack_from("<QQB7s", data, offset)
        demand(not any(zero) and height <= 6, "root: a tree's reference")
        if height == 0:
            demand(blkno == seq == 0, "root: an empty tree with a node")
        else:
            demand(FIRST <= blkno < size - 1, "root: a tree outside")
        return blkno, seq, height

    def read_root(self, ring, at):
        """A valid root, or None."""
        try:
            commit, data = self.open(ring + at, b"ORrt")
            term, _, _, _, _, _, free_blocks, cursor = struct.unpack_from("<8Q", data, 32)
            demand(at == 2 * ((term >> 8) % 32) + commit % 2, "root: in another's place")
            demand(not any(data[1824:]), "root: reserved bytes")
            size = self.settings(data, 1640)
            demand(free_blocks <= size and cursor <= size, "root: a count")
            names = ["free_by_block", "free_by_length", "manifest", "clients", "loans",
                     "open_seqs", "freed", "quarantine"]
            trees = {name: self.tree(data, 96 + 24 * i, size) for i, name in enumerate(names)}
            trees.update(references=self.tree(data, 1680, size), shared=self.tree(data, 1704, size))
            trees["snapshots"] = self.tree(data, 1744, size)
            trees["working"] = self.tree(data, 1768, size)
            levels = list(struct.unpack_from("<10Q", data, 288))
            takeover = [start for start in struct.unpack_from("<31Q", data, 368) if start]
            takeover = [(start, 48 * self.node_blocks) for start in takeover]
            reserve = list(struct.iter_unpack("<QQ", data[616:1640]))
            while reserve and reserve[-1] == (0, 0):
                reserve.pop()
            for start, blocks in takeover + reserve:
                demand(blocks and FIRST <= start and start + blocks <= size - 1,
                       "root: a reserve outside")
            for one, other in zip(reserve, reserve[1:]):
                demand(sum(one) <= other[0], "root: reserves overlap")
        except Wrong:
            return None
        return {"term": term, "commit": commit, "free_blocks": free_blocks, "trees": trees,
                "levels": levels, "takeover": takeover, "reserve": reserve, "blocks": size,
                "features": struct.unpack_from("<Q", data, 1664)[0],
                "sharing": struct.unpack_from("<QQ64xQ", data, 1728),
                "eras": struct.unpack_from("<IIQ8xQ", data, 1792)}

    # Btrees.

    def items(self, ref, kind, low=b"", high=None):
        """All items of a tree, in order."""
        blkno, seq, height = ref
        if height == 0:
            return
        self.claim(blkno, self.node_blocks, "a node")
        _, data = self.open(blkno, b"ORbt", seq)
        if self.node_blocks == 2:
            _, mirror = self.open(blkno + 1, b"ORbt", seq)
            demand(mirror[32:] == data[32:], f"node {blkno}: its mirror differs")
        found, level, count, heap, holes = struct.unpack_from("<BBHHH", data, 32)
        demand(found == kind and level == height - 1, f"node {blkno}: kind or level")
        demand(not any(data[40:48]), f"node {blkno}: reserved bytes")
        demand(48 + 2 * count <= heap <= BLOCK, f"node {blkno}: bounds")
        entries, covered = [], 0
        for slot in range(count):
            (offset,) = struct.unpack_from("<H", data, 48 + 2 * slot)
            demand(heap <= offset <= BLOCK - 4, f"node {blkno}: offset")
            key_bytes, zero, value_bytes = struct.unpack_from("<BBH", data, offset)
            end = offset + 4 + key_bytes + value_bytes
            demand(zero == 0 and end <= BLOCK, f"node {blkno}: item {slot}")
            demand(key_bytes <= 48 and value_bytes <= 896, f"node {blkno}: item {slot}'s sizes")
            covered += end - offset
            key = data[offset + 4:offset + 4 + key_bytes]
            entries.append((key, data[offset + 4 + key_bytes:end]))
        demand(covered + holes == BLOCK - heap, f"node {blkno}: holes")
        keys = [key for key, _ in entries]
        demand(all(a < b for a, b in zip(keys, keys[1:])), f"node {blkno}: order")
        if level == 0:
            demand(all(keys), f"node {blkno}: an empty key")
            demand(all(low <= key and (high is None or key < high) for key in keys),
                   f"node {blkno}: keys outside its range")
            yield from entries
            return
        demand(count > 0 and keys[0] == b"", f"node {blkno}: the first key of an inner node")
        keys[0] = low
        for slot, (_, value) in enumerate(entries):
            demand(len(value) == 16, f"node {blkno}: no reference")
            child = struct.unpack("<QQ", value) + (height - 1,)
            upper = keys[slot + 1] if slot + 1 < count else high
            yield from self.items(child, kind, keys[slot], upper)

    def extents(self, value):
        """The extents of a list."""
        demand(value and len(value) % 16 == 0 and len(value) <= 896, "a list's size")
        extents = list(struct.iter_unpack("<QQ", value))
        demand(all(blocks for _, blocks in extents), "a list with an empty extent")
        demand(all(sum(a) <= b[0] for a, b in zip(extents, extents[1:])), "a list's order")
        return extents

    def read_trees(self, root):
        """Walks all trees but the manifest; returns the number of items in each."""
        counts, trees = {}, root["trees"]
        free = []
        for key, value in self.items(trees["free_by_block"], 1):
            (last,), (blocks,) = struct.unpack(">Q", key), struct.unpack("<Q", value)
            self.claim(last - blocks + 1, blocks, "free space")
            free.append((blocks, last))
        counts["free_by_block"] = len(free)
        by_length = []
        for key, value in self.items(trees["free_by_length"], 2):
            demand(not value, "free by length: a value")
            by_length.append(struct.unpack(">QQ", key))
        counts["free_by_length"] = len(by_length)
        demand(sorted(free) == by_length, "the free trees differ")
        demand(sum(blocks for blocks, _ in free) == root["free_blocks"], "free_blocks")
        clients = list(self.items(trees["clients"], 4))
        counts["clients"] = len(clients)
        counts["open_seqs"] = sum(1 for _ in self.items(trees["open_seqs"], 6))
        for key, value in clients:
            if key[8] == 3:
                demand(len(value) % 16 == 0 and len(value) <= 512, "a declaration's length")
                after = -1
                for first, last in struct.iter_unpack("<QQ", value):
                    demand(after < first <= last, "a declaration's order")
                    after = last + 1
        for kind, name in ((5, "loans"), (7, "freed"), (8, "quarantine")):
            counts[name] = 0
            for key, value in self.items(trees[name], kind):
                counts[name] += 1
                extents = self.extents(value)
                if name == "loans" and key[8] in (3, 4):
                    continue
                for start, blocks in extents:
                    self.claim(start, blocks, name)
        return counts

    # Shared blocks.

    def refer(self, start, blocks, times):
        demand(self.has_clones and blocks, f"shared blocks {start}+{blocks}")
        for blkno in range(start, start + blocks):
            if blkno not in self.references:
                self.claim(blkno, 1, "clones")
            self.references[blkno] = self.references.get(blkno, 1) + times

    def read_shared(self, root):
        self.has_clones = (self.features | root["features"]) & 3 << 14
        # The birth and the death of each block.
        self.lifetimes, self.era = {}, root["eras"][0]
        queued = saved = held = end = 0
        for key, value in self.items(root["trees"]["shared"], 10):
            (last,), (blocks, count) = struct.unpack(">Q", key), struct.unpack_from("<QI", value)
            demand(len(value) == (12 if count else 19), f"the record of block {last}")
            demand(last + 1 - blocks >= end, f"the shared blocks up to {last}")
            end, saved = last + 1, saved + blocks * max(count - 1, 0)
            if not count:
                birth, death = (int.from_bytes(value[at:at + 3], "little") for at in (12, 15))
                demand(birth < death <= self.era and value[18] <= 1, f"the hold of block {last}")
                self.protect(end - blocks, blocks, birth, death)
                held += blocks
            self.refer(end - blocks, blocks, count - 1)
            self.saturated.update(range(end - blocks, end) if count == ALL_ONES else ())
        for key, value in self.items(root["trees"]["references"], 9):
            demand(len(key) == 12 and value, "a list of references")
            for start, blocks, pool in struct.iter_unpack("<QII", value):
                birth, pool = divmod(pool, 256)
                queued += 1
                if pool == 11:
                    self.claim(start, blocks, "exposed")
                    continue
                demand(pool in (9, 10) or (pool, birth) == (8, 0), "a reference's pool")
                is_revival = pool == 8 and self.era
                for blkno in range(start, min(start + blocks, self.blocks)):
                    demand(self.references.get(blkno, 1) or is_revival, f"block {blkno}: count 0")
                if pool != 8:
                    self.protect(start, blocks, birth, self.era)
                self.refer(start, blocks, 1 if pool == 8 else -1)
        demand((queued, saved & MASK, held) == root["sharing"], "the root's totals of sharing")

    def claim_cloned(self, start, blocks, owner):
        demand(self.has_clones, f"{owner}: cloned without the feature")
        for blkno in range(start, start + blocks):
            if blkno in self.references:
                self.references[blkno] -= 1
            else:
                self.claim(blkno, 1, owner)

    def verify_counts(self):
        for blkno, rest in self.references.items():
            demand(not rest or blkno in self.saturated, f"block {blkno}: count is off by {rest}")

    # Snapshots.

    def protect(self, start, blocks, birth, death):
        if birth < death:
            end = min(start + blocks, self.blocks)
            self.lifetimes.update(dict.fromkeys(range(start, end), (birth, death)))

    def demand_protected(self, start, blocks, era):
        for blkno in range(start, start + blocks):
            birth, death = self.lifetimes.get(blkno, (0, 0))
            demand(birth < era <= death, f"block {blkno} is not kept for snapshot {era}")

    def read_snapshots(self, root, live_runs):
        """The paths of each ready snapshot. Comes after the live files."""
        has_eras = (self.features | root["features"]) & (1 << 15 | 1 << 20)
        demand(has_eras or not self.era, "root: an era")
        self.read_manifest(root["trees"]["working"], 12)
        orders = {(run["run"], run["blkno"]): run["order"] for run in live_runs}
        trees, horizon, newest_blocks, end = {}, 0, 0, 1 << 49
        for key, value in self.items(root["trees"]["snapshots"], 11):
            era, state, next_seq, next_run, first, inos, blocks, name, *views = \
                struct.unpack("<II24xQQ8xQQQ24x64s32Q", value)
            demand(key == struct.pack(">I", era) and 0 < era <= self.era, "a snapshot's era")
            demand(1 <= state <= 4 and views[0] == 1 and first >= end, f"snapshot {era}")
            end = first + inos * sum(map(bool, views))
            demand(end <= root["eras"][2], f"snapshot {era}: its inode numbers")
            runs = self.read_manifest(self.tree(value, 8, self.blocks), 12)
            horizon = horizon if state == 4 else era
            if state in (1, 4):
                continue
            newest_blocks = sum(run["length"] for run in runs)
            demand(newest_blocks == blocks, f"snapshot {era}: the blocks of its runs")
            for run in runs:
                order = orders.get((run["run"], run["blkno"]))
                if order is None:
                    self.demand_protected(run["blkno"], run["length"], era)
                else:
                    demand(run["run"] < next_run and order < 8 * next_seq, f"snapshot {era}: a run")
            files = Files(self, self.merge(runs), era)
            files.verify()
            if state == 2:
                trees[name.rstrip(b"\0").decode("utf-8", "replace")] = files.walk()
        demand((horizon, newest_blocks) == root["eras"][1::2], "root: the newest snapshot")
        return trees

    # Runs.

    def merge(self, runs):
        items = {}
        # From oldest to newest, so that the newest version wins.
        for run in sorted(runs, key=lambda run: (-run["level"], run["order"])):
            items.update(self.read_run(run))
        return items

    def read_manifest(self, tree, kind):
        runs = []
        for key, value in self.items(tree, kind):
            demand(len(key) == 36 and len(value) == 248, "manifest: sizes")
            level, (order,) = key[0], struct.unpack(">Q", key[28:])
            run, blkno, items, tombstones, item_blocks, index_blocks, filter_blocks, parity = \
                struct.unpack_from("<QQIIHHHH", value)
            zones = [(value[32 + 54 * i:59 + 54 * i], value[59 + 54 * i:86 + 54 * i])
                     for i in range(4)]
            used = [zone for zone in zones if any(zone[0]) or any(zone[1])]
            demand(level < 10 and run and item_blocks and used, "manifest: a run")
            demand(parity <= 1, "manifest: parity blocks")
            is_unindexed = parity and item_blocks <= 8 and not index_blocks
            demand(is_unindexed or index_blocks == -(-item_blocks // 150), "manifest: index blocks")
            demand(used[0][0] == key[1:28], "manifest: a run's least key")
            if level and runs and runs[-1]["level"] == level:
                demand(runs[-1]["last"] < used[0][0], "manifest: runs overlap")
            length = item_blocks + index_blocks + filter_blocks + parity
            if kind == 3:
                self.claim(blkno, length, f"run {run}")
            runs.append({
                "level": level, "order": order, "run": run, "blkno": blkno, "items": items,
                "tombstones": tombstones, "blocks": (item_blocks, index_blocks, filter_blocks),
                "parity": parity, "zones": zones, "last": used[-1][1], "length": length,
            })
        return runs

    def run_block(self, run, index, magic):
        blkno = run["blkno"] + index
        _, data = self.open(blkno, magic, run["run"])
        number, count, zero = struct.unpack_from("<IHH", data, 32)
        demand(number == index and zero == 0, f"block {blkno}: of another place in the run")
        return count, data

    def is_filtered(self, filters, key):
        zone, first, kind, second = struct.unpack_from(">BQBQ", key)
        if zone != 3 or kind not in (2, 3):
            kind = second = 0
        data = struct.pack("<BBQQ", zone, kind, first, second)
        h = siphash(1, 3, self.name_key, data)
        bits = filters[h * len(filters) >> 64]
        f, s = h & 0xFFFFFFFF, h >> 24 & 0xFFFFFFFF | 1
        for i in range(6):
            bit = (f + i * s & 0xFFFFFFFF) * 32448 >> 32
            if not bits[40 + bit // 8] >> bit % 8 & 1:
                return False
        return True

    def read_run(self, run):
        """The items of a run; None for the value of a tombstone."""
        item_blocks, index_blocks, filter_blocks = run["blocks"]
        index, filters, items = [], [], []
        xor = 0
        for number in range(index_blocks):
            count, data = self.run_block(run, item_blocks + number, b"ORrx")
            demand(count == min(150, item_blocks - 150 * number), "an index block's count")
            index += [data[40 + 27 * i:67 + 27 * i] for i in range(count)]
        for number in range(filter_blocks):
            count, data = self.run_block(run, item_blocks + index_blocks + number, b"ORrf")
            demand(count == 0, "a filter block's count")
            filters.append(data)
        for number in range(item_blocks):
            count, data = self.run_block(run, number, b"ORri")
            demand(count > 0, "an item block without items")
            xor ^= int.from_bytes(data[36:38] + data[40:], "little")
            expected = 40
            for slot in range(count):
                (offset,) = struct.unpack_from("<H", data, 4094 - 2 * slot)
                demand(offset == expected, "an item's offset")
                key = data[offset:offset + 27]
                (value_bytes,) = struct.unpack_from("<H", data, offset + 27)
                value = None
                expected = offset + 29
                if value_bytes != 65535:
                    demand(value_bytes <= 512, "a value's length")
                    value = data[expected:expected + value_bytes]
                    expected += value_bytes
                demand(expected <= BLOCK - 2 * count, "an item outside its block")
                demand(slot or not index or key == index[number], "the index differs")
                demand(not items or items[-1][0] < key, "items out of order")
                demand(self.is_filtered(filters, key), "the filter denies an item")
                items.append((key, value))
        if run["parity"]:
            last = sum(run["blocks"])
            _, data = self.open(run["blkno"] + last, b"ORrp", run["run"])
            number, _, covered = struct.unpack_from("<IHH", data, 32)
            demand((number, covered) == (last, item_blocks), "a parity block's header")
            demand(xor == int.from_bytes(data[36:38] + data[40:], "little"), "the parity differs")
        demand(len(items) == run["items"], "the manifest's count of items")
        dead = sum(1 for _, value in items if value is None)
        demand(dead == run["tombstones"], "the manifest's count of tombstones")
        for number, (first, last) in enumerate(run["zones"], 1):
            keys = [key for key, _ in items if key[0] == number]
            told = (keys[0], keys[-1]) if keys else (bytes(27), bytes(27))
            demand(told == (first, last), "the manifest's zones")
        return items


# Interpretation of items.

OFFLINE, UNWRITTEN, CLONED = 1, 2, 4
CHECKSUMS = 64
USER, GROUP, PROJECT = 1, 2, 3
TAGS = (b"hide", b"srch", b"indx", b"totl")


class Files:
    """All inodes with their items. Every item must have an owner."""

    def __init__(self, volume, items, snapshot=None):
        self.volume, self.snapshot = volume, snapshot
        keys = [(struct.unpack(">BQBQQB", key), value) for key, value in sorted(items.items())
                if value is not None]
        self.inodes = {key[1]: Inode(key[1], value) for key, value in keys
                       if (key[0], key[2]) == (3, 1)}
        self.changes, self.data_changes, self.orphans = set(), set(), set()
        self.counters, self.is_all_counted = [], False
        self.tag_entries, self.totals = set(), {}
        for key, value in keys:
            if key[:2] == (1, 1):
                self.take_quota(key, value)
            elif key[0] == 1 and key[1] >= 2:
                self.take_tag(key, value)
            elif key[0] == 1:
                self.take_index(key, value)
            else:
                demand(key[0] == 3, f"an item of zone {key[0]}")
                demand(key[1] in self.inodes, f"an item of inode {key[1]}, which there is not")
                self.take(self.inodes[key[1]], key, value)

    def take_quota(self, key, value):
        _, _, kind, account, shard, fourth = key
        demand(kind == fourth == 0 and shard < 1 << 16, f"a quota item {key}")
        if account == shard == 0:
            demand(not value, "the mark that every inode is counted")
            self.is_all_counted = True
            return
        demand(account >> 32 in (USER, GROUP, PROJECT) and len(value) == 24, f"a quota item {key}")
        if shard:
            self.counters.append((account, struct.unpack("<qqq", value)))
        else:
            demand(max(struct.unpack_from("<QQ", value)) <= 1 << 51, f"the limits of {account:#x}")

    def take_tag(self, key, value):
        rest = struct.pack(">QBQQB", *key[1:])
        if rest[0] < 0x80:
            demand(not value, f"an entry of tags {key}")
            self.tag_entries.add(struct.unpack(">BBQQQ", rest))
            return
        bits = int.from_bytes(rest, "big")
        demand(bits % (1 << 15) and len(value) == 16, f"a counter of a total {key}")
        name = tuple((bits >> shift) % (1 << 64) for shift in (143, 79, 15))
        self.add_to_total(name, *struct.unpack("<Qq", value))

    def add_to_total(self, name, value, count):
        before = self.totals.get(name, (0, 0))
        self.totals[name] = ((before[0] + value) % (1 << 64), before[1] + count)

    def verify_tags(self):
        def number(text):
            return int(text, 16 if text[:2].lower() == b"0x" else 8 if text[:1] == b"0" else 10)

        implied = set()
        for inode in self.inodes.values():
            for (hashed, serial), parts in inode.xattrs.items():
                name = parts[0][3:3 + parts[0][0]]
                space, *words = name.split(b".")
                tags = set()
                while space == b"scoutfs" and len(words) > 1 and words[0] in TAGS:
                    tags.add(words.pop(0))
                if b"srch" in tags:
                    implied.add((2, 0, hashed, inode.ino, serial))
                if b"indx" in tags:
                    implied.add((3, *map(number, words[-2:]), inode.ino, serial))
                if b"totl" in tags:
                    total = tuple(map(number, words[-3:]))
                    self.add_to_total(total, -number(inode.values[name]), -1)
        demand(implied == self.tag_entries, "the entries of tags differ")
        for name, rest in self.totals.items():
            demand(not any(rest), f"the counters of total {name} differ by {rest}")

    def verify_usage(self):
        changes = list(self.counters)
        for inode in self.inodes.values():
            demand(inode.flags & COUNTED or not self.is_all_counted, f"inode {inode.ino}: counted")
            blocks = inode.online + inode.offline + inode.unwritten + inode.sectors // 8
            credit = (-1, -blocks, -inode.offline)
            owners = [(USER, inode.uid), (GROUP, inode.gid)]
            owners += [(PROJECT, inode.project)] if inode.project else []
            if inode.flags & COUNTED:
                changes += [(kind << 32 | number, credit) for kind, number in owners]
        sums = {}
        for account, change in changes:
            sums[account] = [a + b for a, b in zip(sums.get(account, (0, 0, 0)), change)]
        for account, rest in sums.items():
            demand(not any(rest), f"the counters of account {account:#x} differ by {rest}")

    def take_index(self, key, value):
        _, first, kind, second, third, fourth = key
        demand(first == fourth == 0 and not value, f"an index item {key}")
        if kind == 8:
            demand(third == 0, "an orphan's key")
            self.orphans.add(second)
        elif kind == 9:
            demand(third == 0, "the key of a marked file")
        else:
            demand(kind in (1, 2), f"an index {kind}")
            (self.changes if kind == 1 else self.data_changes).add((second, third))

    def take(self, inode, key, value):
        _, ino, kind, second, third, fourth = key
        demand(fourth == 0 or kind in (2, 8), f"inode {ino}: a part of {key}")
        if kind == 1:
            demand(second == third == 0, f"inode {ino}: key")
            may_be_allocated = inode.kind == REGULAR and self.volume.has_clones
            demand(may_be_allocated or not inode.flags & ALLOCATED, f"inode {ino}: allocated")
        elif kind == 2:
            parts = inode.xattrs.setdefault((second, third), [])
            demand(len(parts) == fourth and value, f"inode {ino}: parts of attribute {third}")
            demand(not parts or len(parts[-1]) == 512, f"inode {ino}: a short part of {third}")
            parts.append(value)
        elif kind in (3, 4, 5):
            demand(len(value) > 25, f"inode {ino}: an entry's size")
            named, hashed, pos, typed = struct.unpack_from("<QQQB", value)
            entry = (named, hashed, pos, typed, value[25:])
            if kind == 5:
                demand(pos == third, f"inode {ino}: a link's position")
                inode.backs.append((second, entry))
                return
            demand(inode.kind == DIRECTORY, f"inode {ino}: an entry of no directory")
            told = (hashed, pos) if kind == 3 else (pos, 0)
            demand((second, third) == told, f"inode {ino}: an entry's key")
            (inode.by_name if kind == 3 else inode.entries)[pos] = entry
        elif kind == 6:
            demand(inode.kind == SYMLINK, f"inode {ino}: a target")
            demand(second == len(inode.target) and third == 0, f"inode {ino}: the target's parts")
            demand(second == 0 or len(inode.target[-1]) == 512, f"inode {ino}: a short part")
            inode.target.append(value)
        elif kind == 8:
            demand(inode.kind == REGULAR and inode.unit_shift, f"inode {ino}: stray checksums")
            sums = parse_checksums(second, fourth, value, inode.unit_shift)
            demand(third == 0 and sums, f"inode {ino}: {key}")
            inode.checksums.update(sums)
        elif kind == 9:
            inode.marked = parse_mark(value)
            demand(inode.kind == REGULAR and second == third == 0 and inode.marked, f"{key}")
        else:
            demand(kind == 7 and third == 0 and len(value) in (17, 20), f"inode {ino}: {key}")
            demand(inode.kind == REGULAR, f"inode {ino}: an extent of no file")
            start, count, flags = struct.unpack_from("<QQB", value)
            birth, is_written = int.from_bytes(value[17:], "little"), not flags & ~CLONED
            has_birth = not flags & OFFLINE and 0 < birth <= self.volume.era
            demand(len(value) == 17 or has_birth, f"{key}: birth")
            if is_written and self.snapshot:
                self.volume.demand_protected(start, count, self.snapshot)
            elif is_written:
                self.volume.protect(start, count, birth, self.volume.era)
            inode.extents.append((second, start, count, flags))

    def verify(self):
        seqs, data_seqs = set(), set()
        for inode in self.inodes.values():
            seqs.add((inode.meta_seq, inode.ino))
            if inode.kind == REGULAR:
                data_seqs.add((inode.data_seq, inode.ino))
            self.verify_extents(inode)
            self.verify_xattrs(inode)
            self.verify_entries(inode)
            self.verify_names(inode)
            target = b"".join(inode.target)
            fits = inode.kind != SYMLINK or (0 < inode.size == len(target) < 4096
                                             and 0 not in target)
            demand(fits, f"inode {inode.ino}: the target")
        demand(seqs == self.changes, "the index by metadata change differs")
        demand(data_seqs == self.data_changes, "the index by data change differs")
        nameless = {inode.ino for inode in self.inodes.values() if inode.nlink == 0}
        demand(nameless == self.orphans, "the orphans differ")
        self.verify_usage()
        self.verify_tags()

    def verify_extents(self, inode):
        end, online, offline = 0, 0, 0
        blocks = -(-inode.size // BLOCK)
        for last, start, count, flags in inode.extents:
            what = f"inode {inode.ino}: the extent that ends with {last}"
            demand(flags <= CLONED and 0 < count <= last + 1, what)
            demand(last + 1 - count >= end, f"{what} overlaps")
            demand(start or flags & OFFLINE, f"{what} is nowhere")
            demand(bool(start and flags & OFFLINE) <= bool(flags & UNWRITTEN), f"{what}: flags")
            end = last + 1
            online += 0 if flags & ~CLONED else count
            offline += count if flags & OFFLINE else 0
            reserved = flags & UNWRITTEN and not flags & OFFLINE
            demand(end <= blocks or reserved or inode.flags & 1, f"{what} lies behind the end")
            if self.snapshot:
                continue
            if flags == CLONED:
                self.volume.claim_cloned(start, count, f"inode {inode.ino}")
            elif start:
                self.volume.claim(start, count, f"inode {inode.ino}")
        demand((online, offline) == (inode.online, inode.offline), f"inode {inode.ino}: blocks")
        unwritten = sum(count for _, _, count, flags in inode.extents if flags == UNWRITTEN)
        demand(inode.unwritten <= unwritten or not inode.nlink, f"inode {inode.ino}: unwritten")

    def verify_xattrs(self, inode):
        inode.values = {}
        for (hashed, number), parts in inode.xattrs.items():
            what = f"inode {inode.ino}: attribute {number}"
            whole = b"".join(parts)
            demand(len(whole) >= 3, what)
            name_len, value_len = struct.unpack_from("<BH", whole)
            if value_len == 0 and len(parts[0]) == 512:
                value_len = 65536
            name = whole[3:3 + name_len]
            demand(name_len and len(whole) == 3 + name_len + value_len, f"{what}: lengths")
            demand(hashed == siphash(2, 4, self.volume.name_key, name), f"{what}: hash")
            demand(number < inode.next_xattr and name not in inode.values, f"{what}: number, name")
            inode.values[name] = whole[3 + name_len:]

    def verify_entries(self, inode):
        demand(inode.by_name == inode.entries, f"directory {inode.ino}: two orders of entries")
        names = set()
        for pos, entry in inode.entries.items():
            named, hashed, told, kind, name = entry
            what = f"directory {inode.ino}: entry {pos}"
            demand(told == pos and 2 <= pos < inode.next_pos, f"{what}: position")
            demand(hashed == siphash(2, 4, self.volume.name_key, name), f"{what}: hash")
            demand(named in self.inodes and name not in names, f"{what}: inode or name")
            names.add(name)
            demand(self.inodes[named].kind == kind, f"{what}: type")
            demand((inode.ino, entry) in self.inodes[named].backs, f"{what}: no link back")
        if inode.kind == DIRECTORY:
            demand(inode.size == sum(map(len, names)), f"directory {inode.ino}: size")
            demand(inode.nlink or not names, f"directory {inode.ino}: entries without a name")
        else:
            demand(inode.next_pos == 0, f"inode {inode.ino}: next position")

    def verify_names(self, inode):
        for parent, entry in inode.backs:
            there = self.inodes[parent].entries.get(entry[2]) if parent in self.inodes else None
            demand(there == entry and entry[0] == inode.ino, f"inode {inode.ino}: a link back")
        names = len(inode.backs)
        if inode.kind != DIRECTORY:
            demand(inode.nlink == names, f"inode {inode.ino}: {inode.nlink} links, {names} names")
        elif inode.ino == 1 or inode.nlink:
            below = sum(1 for entry in inode.entries.values() if entry[3] == DIRECTORY)
            demand(names == (inode.ino != 1), f"directory {inode.ino}: {names} names")
            demand(inode.nlink == 2 + below, f"directory {inode.ino}: links")
        else:
            demand(names == 0, f"directory {inode.ino}: a name")

    def content(self, inode):
        """A file's contents. Holes read as zeros. Its checksums must pass."""
        data, units = bytearray(-(-inode.size // BLOCK) * BLOCK), set()
        for last, start, count, flags in inode.extents:
            for number in range(count if start and not flags & ~CLONED else 0):
                at = (last + 1 - count + number) * BLOCK
                if at < len(data):
                    data[at:at + BLOCK] = self.volume.read(start + number)
                    units.add(at >> inode.unit_shift)
        data = bytes(data[:inode.size])
        if inode.flags & CHECKSUMS:
            verify_units(inode, data, units)
        return data

    def walk(self):
        """Every path, in order, with its contents."""
        told, todo, seen = [], [(b"", 1)], set()
        while todo:
            path, ino = todo.pop()
            inode = self.inodes[ino]
            if inode.kind == DIRECTORY:
                demand(ino not in seen, f"directory {ino} is reached twice")
                seen.add(ino)
                todo += [(path + b"/" + name, named)
                         for named, _, _, _, name in inode.entries.values()]
            data = self.content(inode) if inode.kind == REGULAR else b"".join(inode.target)
            told.append({
                "path": path.decode("utf-8", "replace"), "ino": ino, "kind": inode.kind,
                "permissions": inode.mode & 0o7777, "nlink": inode.nlink, "size": inode.size,
                "mtime": list(inode.mtime), "ctime": list(inode.ctime), "crc": crc32c(data, 0),
                "xattrs": {name.decode("utf-8", "replace"): crc32c(value, 0)
                           for name, value in inode.values.items()},
            })
        named = {inode.ino for inode in self.inodes.values()
                 if inode.kind == DIRECTORY and inode.nlink}
        demand(named == seen, "directories that no path leads to")
        return sorted(told, key=lambda one: one["path"])

    def describe_root_directory(self):
        inode = self.inodes[1]
        entries = [{"name": name.decode("utf-8", "replace"), "ino": ino, "pos": pos, "kind": kind}
                   for ino, _, pos, kind, name in inode.entries.values()]
        told = {"mode": inode.mode, "nlink": inode.nlink, "uid": inode.uid, "gid": inode.gid,
                "size": inode.size, "meta_seq": inode.meta_seq,
                "next_readdir_pos": inode.next_pos, "mtime": list(inode.mtime)}
        return {"inode": told, "entries": entries}


def summary(path, with_tree):
    volume = Volume(path)
    found = volume.begin()
    voted = [volume.read_quorum(slot) for slot in range(7)]
    roots = [volume.read_root(ring, at) for ring in volume.rings for at in range(64)]
    roots = [root for root in roots if root]
    demand(roots, "no valid root")
    root = max(roots, key=lambda root: (root["term"], root["commit"]))
    volume.blocks = root["blocks"]
    demand(volume.blocks <= volume.device_blocks, "the volume has outgrown the device")
    spare = volume.read_super(volume.blocks - 1)
    demand(spare["rest"] == found["rest"], "the spare super block differs")
    for start, blocks in root["takeover"] + root["reserve"]:
        volume.claim(start, blocks, "a reserve")
    counts = volume.read_trees(root)
    volume.read_shared(root)
    runs = volume.read_manifest(root["trees"]["manifest"], 3)
    levels = [sum(run["level"] == level for run in runs) for level in range(10)]
    demand(levels == root["levels"], "the root's runs in each level")
    counts["manifest"] = len(runs)
    items = volume.merge(runs)
    files = Files(volume, items)
    demand(1 in files.inodes, "no root directory")
    files.verify()
    volume.verify_counts()
    tree = files.walk()
    snapshots = volume.read_snapshots(root, runs)
    leaked = volume.blocks - 1 - FIRST - len(volume.owners)
    demand(leaked == 0, f"{leaked} blocks are nowhere")
    told = {
        "fsid": f"{found['fsid']:016x}", "uuid": found["uuid"], "label": found["label"],
        "blocks": volume.blocks, "voters": len(found["voters"]),
        "quorum_blank": voted.count(None), "term": root["term"], "commit": root["commit"],
        "free_blocks": root["free_blocks"], "trees": counts,
        "items": sum(1 for value in items.values() if value is not None),
        "inodes": len(files.inodes), "orphans": len(files.orphans), "paths": len(tree),
        "root": files.describe_root_directory(),
    }
    return told | ({"tree": tree, "snapshots": snapshots} if with_tree else {})


def main():
    try:
        with_tree = sys.argv[1] == "--tree"
        print(json.dumps(summary(sys.argv[-1], with_tree), indent=2))
    except (Wrong, OSError, struct.error, IndexError) as error:
        print(f"{sys.argv[-1]}: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
