"""What users and operators ask of the archiver, on real mounts. The setup is that of archive.py.

paths       root's commands follow no user's symlink, and take no bind mount for the root
versions    a deleted file is found, and each printed time leads back to its state
elsewhere   a restore to a file system that lacks attributes, hard links or flags of rename
limits      a restored tree gets its quota limits back; recall and pin fail beyond their room
"""

import json
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from archive import FAST, MIB, Site, free_port, until
from hosts import OUTRIDER, run

USER = 5001


def mount_until_the_end(site, *words):
    run("mount", *words)
    site.callback(subprocess.run, ["umount", "--lazy", words[-1]], capture_output=True)


def paths():
    with Site("directory") as site:
        (mount,), servers = site.volume("volume", 128)
        home, outside, bound = mount.at / "home", site.dir / "outside", site.dir / "bound"
        for folder in (home, outside, bound):
            folder.mkdir()
        (home / "file").write_text("data")
        (home / "heavy").touch()
        for number in range(17):
            os.setxattr(home / "heavy", f"user.{number}", bytes(65000))
        agent = site.agent(mount, *FAST)
        site.sync(mount)
        until("status names the file", lambda: site.status(mount)["problems"])
        assert site.status(mount)["state"] == "ok"

        for link, uid in [(home / "link", 0), (site.dir / "of-user", USER)]:
            link.symlink_to(site.dir)
            os.lchown(link, uid, uid)
            for to in (link, link / "outside"):
                assert "symlink" in site.archive("restore", home / "file", "--to", to, codes=(1,))
        through = link / os.path.relpath(mount.at, site.dir) / "home/file"
        assert "symlink" in site.archive("restore", through, "--to", outside, codes=(1,))
        assert not os.listdir(outside) and not (site.dir / "file").exists()
        os.lchown(link, 0, 0)
        site.archive("restore", through, "--to", link / "bound/../outside")
        assert (outside / "file").read_text() == "data"

        mount_until_the_end(site, "--bind", home, bound)
        for words in (["status"], ["sync", "--timeout=1s"], ["restore", "--to", outside]):
            assert "bind mount" in site.archive(*words, bound, codes=(1,))
        assert not (home / ".outrider-archive").exists()
        run("umount", bound)
        site.check("volume", [agent, mount, *servers])


def versions():
    with Site("faulty") as site:
        (mount,), servers = site.volume("volume", 128)
        endpoint, file = site.env.pop("AWS_ENDPOINT_URL"), mount.at / "dir/thesis"
        agent = site.agent(mount, *FAST, "--endpoint", endpoint)
        file.parent.mkdir()
        file.touch()
        for content in ("draft", "final"):
            # A truncation would be a further state, which a catalog can have.
            with file.open("r+") as opened:
                opened.write(content)
            site.sync(mount)
        (mount.at / "lost+found").mkdir()
        file.rename(mount.at / "lost+found/9-thesis")
        site.sync(mount)
        # The profile's endpoint has no server, so only that of the agent's report works.
        (site.dir / ".aws").mkdir()
        profile = f"[default]\nendpoint_url=http://127.0.0.1:{free_port()}"
        (site.dir / ".aws/config").write_text(profile)
        site.archive("versions", file)
        site.env["AWS_ENDPOINT_URL"] = endpoint

        def archive(*words):
            words = [OUTRIDER, "archive", *map(str, words)]
            return subprocess.run(words, env=site.env, text=True, capture_output=True, timeout=90)

        def restore(option):
            done = archive("restore", file, option, "--to", site.dir)
            content = (site.dir / "thesis").read_text()
            (site.dir / "thesis").unlink()
            return content, done.stdout

        assert "archive versions" in site.archive("restore", file, "--to", site.dir, codes=(1,))
        assert "no kept state" in site.archive("versions", file / "x", codes=(1,))
        rows = [line.split() for line in archive("versions", file).stdout.splitlines()[1:]]
        rows = [row for row in rows if row[3] == "5"]
        for (first, last, catalog, *_), content in zip(rows, ("draft", "final"), strict=True):
            restored = restore(f"--at={first}")
            assert restored[0] == content, (restored, rows)
            assert restore(f"--at={last}") == restore(f"--catalog={catalog}")
            assert restore(f"--at={last}")[1].endswith(f"{catalog} of {last}\n")
        listed = site.archive("versions", "--json", file.parent)["versions"]
        assert [(it["kind"], it["current"]) for it in listed] == [("directory", True)], listed
        said = site.archive("restore", file.parent, "--at=2200-01-01", "--to", site.dir)
        assert "in the future" in said
        said = archive("restore", "--lost", mount.at, "--to", mount.at).stdout
        assert "dir/thesis is only in lost+found, as 9-thesis" in said, said

        def prune(answer, *options):
            typed, terminal = pty.openpty()
            os.write(typed, answer)
            words = [OUTRIDER, "archive", "prune", *options, mount.at, site.target]
            done = subprocess.run(words, env=site.env, stdin=terminal, stderr=terminal,
                                  stdout=subprocess.PIPE, text=True, timeout=90)
            os.close(terminal)
            os.close(typed)
            return done.returncode, done.stdout

        assert prune(b"y\n", "--keep=6m", "--yes")[0] != 0
        assert prune(b"\n", "--keep=6min") == (1, "")
        assert "last 6 minutes stay" in prune(b"y\n", "--keep=6min")[1]
        assert prune(b"\n", "--keep=6min", "--yes")[0] == 0
        (oldest,) = re.findall("last 30 days stay; the oldest is of (.*)", prune(b"\n")[1])
        site.archive("restore", mount.at, f"--at={oldest}", "--to", site.dir / "dir", codes=(0, 3))
        site.check("volume", [agent, mount, *servers])


def elsewhere():
    with Site("directory") as site:
        (mount,), servers = site.volume("volume", 128)
        tree, plain = mount.at / "tree", site.dir / "plain"
        for folder in (tree, plain):
            folder.mkdir()
        for name in ("tagged", "shared", "linked"):
            (tree / name).write_text(name)
            os.chown(tree / name, USER, USER)
            os.chmod(tree / name, 0o664)
            os.utime(tree / name, (1, 2))
        os.link(tree / "linked", tree / "again")
        os.setxattr(tree / "tagged", "user.origin", b"web")
        os.setxattr(tree / "shared", "system.posix_acl_access", bytes.fromhex(
            "02000000 01000600ffffffff 020006002a000000 04000000ffffffff 10000600ffffffff"
            "20000000ffffffff"))
        agent = site.agent(mount, *FAST)
        site.sync(mount)

        def restored(name):
            found = (plain / "tree" / name).stat()
            assert (found.st_uid, found.st_mtime) == (USER, 2)
            return found.st_mode & 0o777, found.st_nlink

        mount_until_the_end(site, "-t", "ramfs", "none", plain)
        said = site.archive("restore", tree, "--to", plain, codes=(3,))
        assert "tagged: left out its attribute user.origin" in said, said
        # Without its list, the mask must not become the group's rights.
        assert [*map(restored, ["tagged", "shared"])] == [(0o664, 1), (0o600, 1)]
        assert restored("linked") == (0o664, 2)
        shutil.rmtree(plain / "tree")
        if shutil.which("strace"):
            for path in (tree, tree / "again"):
                words = ["strace", "-f", "-o/dev/null", "--inject=renameat2:error=EINVAL:when=1",
                         "--inject=linkat:error=EPERM", OUTRIDER, "archive", "restore", path]
                done = subprocess.run([*words, "--to", plain], capture_output=True, timeout=90)
                assert done.returncode == (3 if path == tree else 0), done
            assert restored("linked") == restored("again") == (0o664, 1)
            assert (plain / "again").read_text() == (plain / "tree/again").read_text() == "linked"

        window = next(site.objects.glob("data/*/*"))
        old, young, foreign = (window.with_name(name) for name in (
            f"{window.name}#1", f"{window.name}#2", "notes#1"))
        for file, days in [(old, 2), (young, 0), (foreign, 2)]:
            file.touch()
            os.utime(file, (0, time.time() - days * 86400))
        site.archive("prune", mount.at, site.target)
        assert [file.exists() for file in (old, young, foreign)] == [False, True, True]
        site.check("volume", [agent, mount, *servers])


def limits():
    with Site("directory") as site:
        (mount,), servers = site.volume("volume", 128)
        run(OUTRIDER, "enable", "quotas", mount.at)
        team, small, job = mount.at / "team", mount.at / "small", mount.at / "job"
        for folder in (team / "alice", small, job):
            folder.mkdir(parents=True)
        (team / "alice/file").write_bytes(b"x" * MIB)
        run(OUTRIDER, "quota", "set", team, "--bytes=8M", "--inodes=10")
        run(OUTRIDER, "quota", "set", team / "alice", "--bytes=2M", "--inodes=2")
        run(OUTRIDER, "quota", "set", small, "--bytes=100K")

        def quotas():
            run("sync", "-f", mount.at)
            found = [json.loads(run(OUTRIDER, "quota", "du", "--json", it))
                     for it in (team, team / "alice")]
            return re.sub(r'"(id|project|parent|top)": \d+', "", json.dumps(found))

        wanted = quotas()
        agent = site.agent(mount, *FAST, "--high=20", "--low=10", "--pin-limit=5")
        site.sync(mount)
        at = f"--catalog={site.status(mount)['catalog']}"
        shutil.rmtree(team)
        assert not site.archive("restore", "--json", team, at, "--to", mount.at)["remarks"]
        assert quotas() == wanted, (quotas(), wanted)
        said = site.archive("restore", "--json", team / "alice", at, "--to", small)["remarks"]
        assert "alice has not got its quota limit back" in said[0] and "exceeds" in said[1], said

        # A limit is given only once, also a separate one, and never at the cost of other users.
        def restore(path, to):
            to.mkdir(exist_ok=True)
            return " ".join(site.archive("restore", "--json", path, at, "--to", to)["remarks"])

        home = mount.at / "home"
        for name in ("over", "apart", "large"):
            (home / name).mkdir(parents=True)
        (home / "over/file").write_bytes(b"x" * MIB)
        run(OUTRIDER, "quota", "set", home, "--bytes=9M")
        run(OUTRIDER, "quota", "set", home / "over", "--bytes=100K", "--force")
        run(OUTRIDER, "quota", "set", home / "apart", "--bytes=9M", "--separate")
        run(OUTRIDER, "quota", "set", home / "large", "--bytes=6M")
        site.sync(mount)
        at = f"--catalog={site.status(mount)['catalog']}"
        for name in ("over", "apart"):
            assert "still has it" in restore(home / name, home / "beside")
            shutil.rmtree(home / name)
            said = restore(home / name, home)
            assert "not got" not in said and ("exceeds" in said) == (name == "over"), said
            assert "still has it" in restore(home / name, home / "again")
        shutil.rmtree(home / "large")
        run(OUTRIDER, "quota", "set", home, "--bytes=7M", "--force")
        said = restore(home / "large", home)
        assert "run outrider quota set --bytes=6291456" in said and "exceeds its" not in said, said
        shutil.rmtree(home)

        for number in range(4):
            (job / str(number)).write_bytes(b"x" * 8 * MIB)
        (job / "tree").mkdir()
        for name in ("tree/first", "second"):
            (job / name).write_bytes(b"x" * 4 * MIB)
        run("chown", "-R", USER, job)
        site.sync(mount)
        site.dir.chmod(0o755)
        program = shutil.copy(os.path.dirname(shutil.which(OUTRIDER)) + "/outrider-archive",
                              site.dir)

        def user(*words):
            done = subprocess.run([program, *words], user=USER, group=USER, extra_groups=[],
                                  cwd=job, text=True, capture_output=True, timeout=120)
            # This notice depends only on how long the agent takes.
            notice = r"outrider-archive: waiting: no agent is running, or it is busy .*\n"
            return done.returncode, re.sub(notice, "", done.stderr)

        assert user("release", ".")[0] == 0
        code, said = user("recall", ".")
        assert code == 3 and "the agent will release all except" in said, said
        # Either fits in the limit, however often it is pinned, but not both.
        for earlier, later in [("tree", "second"), ("second", "tree")]:
            results = [user("pin", earlier) for _ in range(2)]
            assert results == [(0, "")] * 2, (earlier, results)
            code, said = user("pin", later)
            assert code == 3 and "8.00 MiB, but its pins keep only" in said, (code, said)
            # Commands that run at once all get the count, for one file or for several.
            with ThreadPoolExecutor(6) as pool:
                results = list(pool.map(lambda name: user("pin", name), [earlier, later] * 3))
            assert all(code == 3 for code, _ in results), results
            assert user("unpin", ".")[0] == 0
        code, said = user("pin", "0")
        assert code == 3 and "pins keep only" in said, said
        site.archive("pin", mount.at)
        assert user("pin", "0") == user("recall", ".") == (0, "")
        site.check("volume", [agent, mount, *servers])


if __name__ == "__main__":
    commands = {each.__name__: each for each in (paths, versions, elsewhere, limits)}
    if len(sys.argv) != 2 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    commands[sys.argv[1]]()
