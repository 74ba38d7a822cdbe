"""Getting files back from an archive, on real mounts. The setup is that of archive.py.

rebuild N   measures the rate and the peak memory of a rebuild of N inodes, a multiple of 5,000
states      a deleted tree comes back by restore and by rebuild --at; quotas come back too
acls        a rebuilt tree inherits no ACL from the root of the empty volume
busy        a sync covers the directories that two mounts keep changing
repair      the files that a repair loses survive prune, and come back by restore --lost
"""

import errno
import json
import os
import random
import shutil
import signal
import struct
import sys
import threading
import time

import hosts
from archive import (FAST, RELEASE_ALL, Service, Site, assert_same, describe, is_offline,
                     make_odd_tree, until)
from hosts import OUTRIDER, run


def quotas(mount):
    """The limits and the usage, with each project's path in place of its top's number."""
    run("sync", "-f", mount.at)
    listing = run(OUTRIDER, "quota", "list", "--json", mount.at).replace(str(mount.at), "")
    return [each for each in json.loads(listing)["accounts"] if each["id"] != 0]


def subtree(root):
    """What describe() says of a tree that is no mount."""
    (root / ".outrider-archive").touch()
    found = describe(root)
    (root / ".outrider-archive").unlink()
    del found["."]
    return found


def portable(tree):
    """The part of that which any file system keeps."""
    return {name: (*of[:-1], of[-1].get("data")) for name, of in tree.items()}


def acls():
    entries = [(1, 7, -1), (2, 7, 1234), (4, 5, -1), (16, 7, -1), (32, 5, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)
    with Site("directory") as site:
        (mount,), servers = site.volume("volume", 128)
        private = mount.at / "private"
        private.mkdir(0o750)
        agent = site.agent(mount, *FAST)
        site.sync(mount)
        agent.end()
        private.rmdir()
        for kind in ("access", "default"):
            os.setxattr(mount.at, f"system.posix_acl_{kind}", acl)
        site.archive("rebuild", mount.at, site.target)
        found = [os.listxattr(each) for each in (mount.at, private)]
        assert found == [[], []], found
        site.check("volume", [mount, *servers])


def states():
    with Site("directory") as site:
        (old,), servers = site.volume("old", 192)
        run(OUTRIDER, "enable", "quotas", old.at)
        agent = site.agent(old, *FAST)
        tree, team, elsewhere = old.at / "tree", old.at / "team", site.dir / "elsewhere"
        for folder in (tree, team / "alice", elsewhere):
            folder.mkdir(parents=True)
        until("the agent has begun", lambda: "archiving" in agent.log.read_text())
        make_odd_tree(tree, site.dir)
        (team / "alice/file").write_text("of alice")
        run(OUTRIDER, "quota", "set", team, "--inodes=10")
        run(OUTRIDER, "quota", "set", team / "alice", "--inodes=2")
        run(OUTRIDER, "quota", "set", "--user=1234", "--bytes=1G", old.at)
        run(OUTRIDER, "quota", "scan", old.at)
        wanted, limits = subtree(tree), quotas(old)
        site.sync(old)
        at = f"--at=@{time.time():.3f}"
        time.sleep(0.01)
        run("chattr", "-i", tree / "sparse", tree / "dir/empty")
        shutil.rmtree(tree)
        site.sync(old)

        # A later catalog may have the link.
        gone = f"--at=@{time.time():.3f}"
        time.sleep(0.01)
        tree.symlink_to("team")
        refusal = site.archive("restore", tree, gone, "--to", old.at, codes=(1,))
        assert "is not in catalog" in refusal, refusal
        try:
            site.archive("restore", tree, at, "--to", elsewhere)
            found = subtree(elsewhere / "tree")
        finally:
            run("sh", "-c", 'chattr -f -i "$0"/*/sparse "$0"/*/dir/empty; true', elsewhere)
        assert_same(portable(found), portable(wanted))
        site.archive("restore", tree / "link", at, "--to", elsewhere)
        assert (elsewhere / "link").read_bytes() == b"dir/plain" * 1000
        assert "exists" in site.archive("restore", tree, at, "--to", elsewhere, codes=(1,))

        tree.unlink()
        site.sync(old)

        for name, options, has_quotas in [("last", [], False), ("earlier", [at], True)]:
            (new,), others = site.volume(name, 192)
            if has_quotas:
                run(OUTRIDER, "enable", "quotas", new.at)
            # The top directories get other inode numbers.
            (new.at / "spent").touch()
            (new.at / "spent").unlink()
            done = site.archive("rebuild", "--json", "--keep-owner", *options, new.at, site.target)
            assert done["lacks_quotas"] != has_quotas and (new.at / "tree").exists() == has_quotas
            if has_quotas:
                others.insert(0, site.agent(new, *FAST))
                run(OUTRIDER, "quota", "scan", new.at)
                assert quotas(new) == limits, (quotas(new), limits)
                assert_same(subtree(new.at / "tree"), wanted)
                try:
                    raise AssertionError((new.at / "team/alice/more").touch())
                except OSError as error:
                    assert error.errno == errno.EDQUOT, error
                # The limit of a deleted tree still ends with it.
                shutil.rmtree(new.at / "team")
                run(OUTRIDER, "quota", "set", "--user=1234", "--bytes=2G", new.at)
                assert all(each["kind"] != "project" for each in quotas(new)), quotas(new)
                others.pop(0).end()
            site.check(name, [new, *others])

        site.archive("restore", tree, at, "--to", old.at)
        assert is_offline(tree / "dir/large")
        site.sync(old, "--sweep")
        site.archive("prune", "--keep=0s", old.at, site.target)
        assert_same(subtree(tree), wanted)
        assert "later one" in site.archive("restore", team, at, "--to", elsewhere, codes=(1,))
        site.check("old", [agent, old, *servers])


def busy():
    with Site("directory") as site:
        mounts, servers = site.volume("old", 256, mounts=3)
        agent, repo, done = site.agent(mounts[2]), mounts[0].at / "repo", threading.Event()
        repo.mkdir()
        (repo / "deleted").write_text("deleted")
        site.sync(mounts[0])

        def change():
            while not done.wait(0.01):
                for mount in mounts[:2]:
                    (mount.at / "repo/lock").touch()
                    (mount.at / "repo/lock").unlink()

        thread = threading.Thread(target=change)
        thread.start()
        try:
            (repo / "deleted").unlink()
            repo.chmod(0o700)
            site.sync(mounts[0])
            agent.end()
        finally:
            done.set()
            thread.join()
        site.archive("restore", repo, "--to", site.dir)
        found = site.dir / "repo"
        assert found.stat().st_mode & 0o777 == 0o700 and not (found / "deleted").exists()
        site.check("old", [*mounts, *servers])


def destroy_item_block(device):
    """Overwrites a block of the largest run, and its parity."""
    lines = run(OUTRIDER, "print", device, "manifest").replace(",", "").splitlines()
    runs = [line.split() for line in lines if line.split()[:1] == ["run"]]
    first, items, index, bloom = max(([int(it[at]) for at in (7, 9, 11, 13)] for it in runs),
                                     key=lambda it: it[1])
    with open(device, "r+b") as file:
        for block in (first + items * 2 // 3, first + items + index + bloom):
            os.pwrite(file.fileno(), random.randbytes(4096), block * 4096)


def repair():
    with Site("directory") as site:
        (mount,), servers = site.volume("volume", 192)
        wanted = {f"content {number}" for number in range(300)}
        (mount.at / "dir").mkdir()
        for content in wanted:
            (mount.at / "dir" / content).write_text(content)
        agent = site.agent(mount, *FAST, *RELEASE_ALL)
        site.sync(mount)
        until("all is released", lambda: site.status(mount)["counters"]["released_files"] >= 300)
        site.sync(mount)
        site.check("volume", [agent, mount, *servers])
        destroy_item_block(site.dir / "volume")
        report = run("sh", "-c", '"$0" repair --no-undo --json "$1"; [ $? = 1 ]', OUTRIDER,
                     site.dir / "volume")
        assert any(each["outcome"] != "corrected" for each in json.loads(report)["files"]), report

        for service in (*servers, mount):
            service.start()
        site.archive("adopt", mount.at, site.target)
        agent = site.agent(mount, *FAST)
        for _ in range(2):
            site.archive("sync", "--sweep", "--timeout=2m", mount.at, codes=(0, 1))
        pruned = site.archive("prune", "--json", "--keep=0s", mount.at, site.target)
        assert pruned["deleted_objects"] == 0, pruned
        restored = site.archive("restore", "--json", "--lost", mount.at, "--to", mount.at)
        assert restored["files"] == pruned["lost_files"], (restored, pruned)
        if restored["files"]:
            assert abs((mount.at / "lost").stat().st_mtime - time.time()) < 3600
        for bad in site.archive("verify", "--json", mount.at, site.target, codes=(0, 3))["bad"]:
            (mount.at / bad["path"]).unlink()
        site.sync(mount)
        found = {path.read_text() for path in mount.at.rglob("*") if path.is_file()}
        assert found >= wanted, wanted - found
        assert site.archive("prune", "--json", mount.at, site.target)["lost_files"] == 0
        site.check("volume", [agent, mount, *servers])
        print(f"{restored['files']} files were lost, and have come back")


def rebuild(inodes):
    with Site("directory") as site:
        (old,), servers = site.volume("old", 512 + inodes // 200)
        tree = old.at / "0/tree"
        for number in range(4998):
            path = tree / str(number // 100) / f"file-{number}"
            path.parent.mkdir(parents=True) if number % 100 == 0 else path.write_text(str(number))
        agent = site.agent(old, "--threads=32")
        site.sync(old, "--sweep")
        # Restored trees share their copies, which spares copying each file.
        state = f"--at=@{time.time():.3f}"
        for number in range(1, inodes // 5000):
            (old.at / str(number)).mkdir()
            site.archive("restore", tree, state, "--to", old.at / str(number))
        site.archive("sync", old.at)
        print(f"the agent's peak memory: {peak_mib(agent.process.pid)} MiB", flush=True)
        site.check("old", [agent, old, *servers])
        words = [OUTRIDER, "archive", "rebuild"]
        for name in ("whole", "resumed")[: 2 if inodes <= 100_000 else 1]:
            (new,), servers = site.volume(name, 512 + inodes // 200)
            if name == "resumed":
                first = Service(site, "interrupted", [*words, new.at, site.target])
                hosts.until("it has made files", lambda: any(new.at.glob("*/*/*/file-*")), 900)
                first.end()
                if "rebuilt" in first.log.read_text():
                    sys.exit("too few inodes to interrupt the rebuild")
            start = time.monotonic()
            process = Service(site, "rebuild", [*words, new.at, site.target]).process
            _, code, usage = os.wait4(process.pid, 0)
            seconds = time.monotonic() - start
            found = sum(len(dirs) + len(files) for _, dirs, files in os.walk(new.at))
            assert (code, found) == (0, inodes + 1), (code, found)
            print(f"{name}: {seconds:.1f} s, {inodes / seconds:.0f} inodes a second, "
                  f"peak memory {usage.ru_maxrss // 1024} MiB", flush=True)
            agent = site.agent(new)
            assert (new.at / "0/tree/0/file-1").read_text() == "1"
            site.check(name, [agent, new, *servers])


def peak_mib(pid):
    with open(f"/proc/{pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmHWM")) // 1024


if __name__ == "__main__":
    commands = {each.__name__: each for each in (rebuild, states, acls, busy, repair)}
    if len(sys.argv) < 2 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    commands[sys.argv[1]](*map(int, sys.argv[2:]))
