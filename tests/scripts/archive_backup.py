"""The manual's backup and recovery of a volume with an archiver. The setup is that of archive.py.

pages   runs the commands of docs/protect/backup.md, docs/recover/repair.md and
        docs/archive/after-repair.md; needs rsync
"""

import json
import os
import re
import shutil
import signal
import struct
import subprocess
import sys
import time
from types import SimpleNamespace

import hosts
import sessions
from archive import FAST, Site, assert_same, describe
from archive_recovery import quotas
from hosts import OUTRIDER, run

BLOCK, FILES, KEY = 4096, 10, struct.Struct(">BQBQQB")
# The files in "stale" are rewritten after the backup, and then released. Those in "online" are
# only rewritten. The archive lacks those in "uncopied".
FOLDERS = ["offline", "stale", "online", "uncopied"]
GUIDE = "archive/after-repair.md"


class Operator:
    """A volume without redundancy, and the shell in which the pages are typed."""

    def __init__(self, site):
        self.site, self.device, self.agent = site, site.dir / "sdb", None
        self.mount = SimpleNamespace(at=site.dir / "data", device=self.device)
        volume = site.enter_context(hosts.Volume(self.device))
        volume.push(volume.tell_failure)
        self.server = hosts.Host(volume, 0)
        volume.request("mkfs", OUTRIDER, "-s", "128M", "--no-redundancy", "-O", "quotas")
        self.names = {"/dev/": f"{site.dir}/", "/root/": f"{site.dir}/", "/srv/": f"{site.dir}/",
                      "/backup/": f"{site.dir}/backup/", "TARGET": site.target,
                      "take-snapshot": "cp sdb sdc"}
        for name in ("data", "snap"):
            at = self.names[f"/{name}"] = site.dir / name
            at.mkdir()
            site.callback(subprocess.run, [OUTRIDER, "umount", "-f", at], capture_output=True)

    def type(self, line, codes=0):
        """Runs a command, which must exit with this code or one of these."""
        if line == "systemctl start outrider-server@0":
            self.server.start()
        elif line == "systemctl stop outrider-server@0":
            self.server.end(signal.SIGTERM)
        elif line == "systemctl start outrider-archive@data":
            self.agent = self.site.agent(self.mount, *FAST)
        else:
            assert "systemctl" not in line, line
            line = re.sub("|".join(self.names), lambda it: str(self.names[it[0]]), line)
            print("#", line, file=sys.stderr, flush=True)
            done = subprocess.run(["bash", "-c", line], cwd=self.site.dir, env=self.site.env,
                                  stdout=sys.stderr, timeout=300)
            assert done.returncode in (codes if isinstance(codes, tuple) else (codes,)), done

    def follow(self, page, heading, *codes, block=0):
        """Types a code block of a section."""
        found = [each[1:] for each in sessions.blocks(page) if each[0] == heading]
        language, text = found[block]
        if language == "console":
            # `manual.py` compares the output, on a volume without an archiver.
            text = "\n".join(step.command for step in sessions.parse(text))
        lines = text.replace("\\\n", "").splitlines()
        assert len(lines) == len(codes), lines
        for line, code in zip(lines, codes):
            self.type(line, code)


def fill(folder, version):
    for number in range(FILES):
        path = folder / f"file {number}"
        path.write_text(f"{folder.name} {number} {version}\n" * 400)
        os.chown(path, 1234, 100 + number)
        entries = [(1, 6, -1), (2, 4, 42 + version), (4, 4, -1), (16, 6, -1), (32, 0, -1)]
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)
        os.setxattr(path, "system.posix_acl_access", acl)
        # This spreads the files over several item blocks.
        os.setxattr(path, "user.note", bytes([version]) * 1200)
        os.utime(path, (version, version))


def state(root):
    """What describe() says, without the times of directories."""
    found = describe(root).items()
    return {name: (*of[:5], of[6]) if (root / name).is_dir() else of for name, of in found}


def destroy_inodes(device, victims, spared):
    """Overwrites each item block that has a victim's inode, and no item of a spared inode."""
    keys = [KEY.pack(3, ino, 1, 0, 0, 0) for ino in victims]
    listed = re.findall(r"^3(?:\.\d+){5}", run(OUTRIDER, "print", device, "items"), re.M)
    fields = [[int(field) for field in key.split(".")] for key in listed]
    others = [KEY.pack(*key) for key in fields if key[1] in spared]
    with device.open("r+b") as file:
        for number, block in enumerate(iter(lambda: file.read(BLOCK), b"")):
            if block[4:8] == b"ORri" and any(key in block for key in keys):
                if not any(key in block for key in others):
                    os.pwrite(file.fileno(), b"Z" * BLOCK, number * BLOCK)


def back_up_and_change(operator):
    """Returns the last state of the files, with the agent stopped."""
    site, mount, data = operator.site, operator.mount, operator.mount.at
    operator.type("systemctl start outrider-server@0")
    operator.type("outrider mount /dev/sdb /data")
    operator.type("systemctl start outrider-archive@data")
    for name in FOLDERS:
        (data / name).mkdir()
    run(OUTRIDER, "quota", "set", data / "stale", "--bytes=10M")
    run(OUTRIDER, "quota", "set", "--user=1234", "--bytes=1G", data)
    for name in FOLDERS:
        fill(data / name, 1)
    site.sync(mount)
    site.archive("release", data / "offline")
    operator.follow("protect/backup.md", "With an archiver", 0, 0, 23, 0)
    assert not any((site.dir / "backup/offline").iterdir())
    operator.follow("protect/backup.md", "With an archiver", 0, block=1)
    operator.type("tar -C /data -df /srv/backup.tar")

    for name in ("stale", "online"):
        fill(data / name, 2)
        (data / name).chmod(0o750)
    wanted = state(data)
    operator.type("rm /data/uncopied/*")
    site.sync(mount)
    site.archive("release", data / "offline", data / "stale")
    operator.agent.end(signal.SIGTERM)
    operator.names["TIME"] = f"@{time.time():.3f}"
    fill(data / "uncopied", 1)
    return wanted


def corrupt_and_repair(operator):
    """Returns the files of repair's report."""
    data = operator.mount.at
    # The newest version of each inode must lie between large items, apart from the spared ones.
    run("sync", "-f", data)
    for path in sorted(data.glob("*/*")):
        os.setxattr(path, "user.note", os.getxattr(path, "user.note"))
    victims = [(data / name / f"file {n}").stat().st_ino for name in FOLDERS for n in (3, 7)]
    spared = [path.stat().st_ino for path in (data, *data.iterdir())]
    operator.follow("recover/repair.md", "Stop the volume", 0, 0)
    destroy_inodes(operator.device, victims, spared)
    operator.type("outrider repair -n --json /dev/sdb > report", 4)
    operator.follow("recover/repair.md", "Repair", 4, 1, 0)
    return json.loads((operator.site.dir / "report").read_text())["files"]


def restore(operator, files, wanted):
    site, data = operator.site, operator.mount.at
    operator.follow(GUIDE, "1. Adopt the archive", 0, 0, 0, 0, (0, 1), 0, (0, 3))

    def missing():
        return [data / name for name in wanted if not (data / name).exists()]

    assert {path.parent.name for path in missing()} == set(FOLDERS), missing()
    operator.follow(GUIDE, "2. Move files into place", 0)
    operator.follow(GUIDE, "3. Restore the other listed paths", 0)
    changed = [it["paths"][0][1:] for it in files if it["outcome"] == "changed"]
    # Which files a lost block only changes depends on the commits, so one is changed here.
    os.chown(data / "online/file 0", 0, 0)
    os.removexattr(data / "online/file 0", "system.posix_acl_access")
    for name in [*changed, "online/file 0"]:
        if name.startswith("uncopied/"):
            (data / name).unlink()
        elif (data / name).is_file() and name != ".outrider-archive":
            operator.names["FILE"] = name
            operator.follow(GUIDE, "3. Restore the other listed paths", 0, block=1)

    uncopied = missing()
    assert {path.parent.name for path in uncopied} == {"uncopied"}, uncopied
    operator.follow(GUIDE, "4. Add what only the backup has", 0)
    run("diff", "-r", data / "uncopied", site.dir / "backup/uncopied")
    # That leaves some files from tar, and the others to rsync.
    for path in uncopied[::2]:
        path.unlink()
    operator.follow(GUIDE, "4. Add what only the backup has", 23, block=1)

    for bad in site.archive("verify", "--json", data, site.target, codes=(0, 3))["bad"]:
        if not bad["path"].startswith("lost+found/"):
            run("mv", data / "lost" / bad["path"], data / bad["path"])
    for older in data.glob("*/file ?.[0-9]"):
        older.unlink()
    for name in ("lost", "lost+found"):
        shutil.rmtree(data / name)
    operator.follow(GUIDE, "5. Clean up", 0, 0)


def pages():
    with Site("directory") as site:
        operator = Operator(site)
        mount = operator.mount
        wanted, limits = back_up_and_change(operator), quotas(mount)
        restore(operator, corrupt_and_repair(operator), wanted)
        operator.type("outrider archive prune --yes --keep 0s /data TARGET")
        # All data must then come from the copies that remain.
        site.archive("release", *(mount.at / name for name in FOLDERS))
        assert_same(state(mount.at), wanted)
        assert quotas(mount) == limits, (quotas(mount), limits)
        operator.agent.end(signal.SIGTERM)
        operator.follow("recover/repair.md", "Stop the volume", 0, 0)
        site.check("sdb", [])


if __name__ == "__main__":
    if sys.argv[1:] != ["pages"]:
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    pages()
