#!/usr/bin/env python3
"""Prints the paths of each snapshot that a replica lists, as read_volume.py does for a volume.

    read_replica.py IMAGE
"""

import json
import struct
import sys

sys.dont_write_bytecode = True
from hashes import crc32c  # noqa: E402
from read_volume import Files, Volume, demand  # noqa: E402

RECORD, SNAPSHOT = 1024, 424


class Replica(Volume):
    """A device that has the blocks of some snapshots, and no root."""

    def demand_protected(self, start: int, blocks: int, era: int) -> None:
        """Only the source records the snapshots that keep a block."""

    def read_listed(self) -> bytes:
        """The records of the listed snapshots, from the newest valid copy of the state."""
        copies = []
        for start in (128, 184):
            data = b"".join(self.read(blkno) for blkno in range(start, start + 56))
            crc, magic, fsid, seq, listed, pending = struct.unpack_from("<I4sQQ4xHH", data)
            end = RECORD + SNAPSHOT * (listed + pending)
            if (crc, magic, fsid) == (crc32c(data[4:end], self.seed), b"ORrs", self.fsid):
                copies.append((seq, data[RECORD:RECORD + SNAPSHOT * listed]))
        demand(copies, "no valid state")
        return max(copies)[1]

    def read_trees_of_snapshots(self) -> dict[str, object]:
        """The paths of each listed snapshot, by its name."""
        self.begin()
        demand(self.features & 1 << 18, "no replica")
        self.has_clones = self.features & 3 << 14
        trees, records = {}, self.read_listed()
        for at in range(0, len(records), SNAPSHOT):
            self.era, state, name = struct.unpack_from("<II96x64s", records, at)
            demand(state == 2, f"snapshot {self.era} is not ready")
            runs = self.read_manifest(self.tree(records, at + 8, self.blocks), 12)
            files = Files(self, self.merge(runs), self.era)
            files.verify()
            trees[name.rstrip(b"\0").decode("utf-8", "replace")] = files.walk()
        return trees


if __name__ == "__main__":
    print(json.dumps({"snapshots": Replica(sys.argv[1]).read_trees_of_snapshots()}, indent=2))
