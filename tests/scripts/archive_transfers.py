"""Targets and lock files that fail or are misused, on real mounts. The setup is that of archive.py.

targets       a target that is unmounted or in the volume gets nothing; one in another volume works
objects       unreadable objects, a slow link, and a name that would reverse the output
certificate   a server that is not trusted
lock          users and careless commands change the lock file
"""

import errno
import os
import random
import signal
import subprocess
import sys
import time

from archive import FAST, MIB, RELEASE_ALL, Service, Site, is_offline, until
from hosts import OUTRIDER, run

USER = 65534


def files_in(folder):
    return sorted(path for path in folder.rglob("*") if path.is_file())


def targets():
    with Site("directory") as site:
        (mount, again), servers = site.volume("volume", 128, mounts=2)
        (other,), other_servers = site.volume("other", 128)
        for folder in [mount.at / "inside", other.at / "archive", site.dir / "linked"]:
            folder.mkdir()
        (site.dir / "linked/data").symlink_to(again.at / "inside")
        for target in [mount.at / "inside", again.at / "inside", site.dir / "linked"]:
            said = site.archive("run", mount.at, target, codes=(1,))
            assert "the target is in the volume" in said, said

        def unmount():
            subprocess.run(["umount", "--lazy", site.target], capture_output=True)

        def is_held_up(text):
            return text in (site.status(mount)["errors"]["copy"] or "")

        site.callback(unmount)
        run("mount", "--bind", other.at / "archive", site.target)
        agent, data = site.agent(mount, *FAST, *RELEASE_ALL), random.randbytes(MIB + 1)
        site.sync(mount)
        unmount()
        (mount.at / "file").write_bytes(data)
        until("the copy is held up", lambda: is_held_up("no object owner"))
        assert not os.listdir(site.target)
        # The volume appears below a target that was accepted.
        (other.at / "archive/data").symlink_to(again.at / "inside")
        run("mount", "--bind", other.at / "archive", site.target)
        until("the copy is held up", lambda: is_held_up("in the volume"))
        assert not os.listdir(mount.at / "inside") and not is_offline(mount.at / "file")
        assert "archive.copy" not in run(OUTRIDER, "list-hidden-xattrs", mount.at / "file")
        (other.at / "archive/data").unlink()
        until("the file is released", lambda: is_offline(mount.at / "file"))
        assert (again.at / "file").read_bytes() == data
        assert len(files_in(other.at / "archive/data")) == 1
        site.check("volume", [agent, mount, again, *servers])
        unmount()
        site.check("other", [other, *other_servers])


def objects():
    with Site("faulty") as site:
        (mount,), servers = site.volume("volume", 128)
        odd, data = mount.at / "a\x9b\u202ez", random.randbytes(2 * MIB)
        odd.write_bytes(data)
        # The put and its read-back each take more than three times the timeout.
        site.s3.pause = 0.05
        agent = site.agent(mount, *FAST, "--request-timeout=500ms")
        site.sync(mount)
        assert "raise --request-timeout" in agent.log.read_text()
        site.s3.pause = 0
        (cold,) = files_in(site.objects / "data")
        (mount.at / "second").write_text("second")
        site.sync(mount)
        agent.end()

        def verify(*options, code=3):
            return site.archive("verify", "--json", *options, mount.at, site.target, codes=(code,))

        def fail(methods, error):
            site.s3.fault = lambda method, path: method in methods and cold.name in path and error

        fail(["GET", "PUT"], (500, "InternalError"))
        found = verify()
        assert found["files"] == 2 and "cannot rewrite" in found["bad"][0]["problem"], found
        fail(["GET"], (403, "InvalidObjectState"))
        (bad,) = verify("--dry-run")["bad"]
        assert bad["path"] == odd.name and "InvalidObjectState" in bad["problem"], bad
        fail(["GET", "PUT"], (403, "InvalidObjectState"))
        agent = site.agent(mount, *FAST, *RELEASE_ALL)
        until("the other file is released", lambda: is_offline(mount.at / "second"))
        assert "its copy is bad" in site.archive("sync", "--timeout=2m", mount.at, codes=(1,))
        assert not is_offline(odd) and site.status(mount)["failing_files"] == 1
        fail([], None)
        site.sync(mount)
        until("the file is released", lambda: is_offline(odd))
        fail(["GET"], (403, "InvalidObjectState"))
        try:
            raise AssertionError(f"read {len(odd.read_bytes())} bytes")
        except OSError as error:
            assert error.errno == errno.EIO, error
        until("status names the file", lambda: site.status(mount)["problems"])
        assert site.status(mount)["failing_files"] == 1
        for words in (["status", mount.at], ["verify", mount.at, site.target]):
            for form in ([], ["--json"]):
                done = subprocess.run([OUTRIDER, "archive", *words, *form], env=site.env,
                                      capture_output=True, timeout=90)
                assert done.returncode == 3 and rb"a\u009b\u202ez" in done.stdout, done
        site.s3.fault = lambda *_: (403, "ExpiredToken")
        assert "unavailable" in site.archive("verify", mount.at, site.target, codes=(1,))
        fail([], None)
        assert not verify(code=0)["bad"] and site.status(mount)["failing_files"] == 0

        odd.unlink()
        site.sync(mount, "--sweep")
        site.archive("prune", "--keep=0s", mount.at, site.target)
        assert not cold.exists()
        site.check("volume", [agent, mount, *servers])


def certificate():
    with Site("faulty", is_tls=True) as site:
        (mount,), servers = site.volume("volume", 128)
        bundle = site.env.pop("AWS_CA_BUNDLE")
        agent = site.agent(mount, *FAST)
        until("the agent is held up", lambda: "held up" in agent.log.read_text())
        said = site.archive("sync", "--timeout=11s", mount.at, codes=(1,)).splitlines()
        assert len(said) == 2 and "waiting" in said[0] and "timed out" in said[1], said
        said += site.archive("verify", mount.at, site.target, codes=(1,)).splitlines()
        said += agent.log.read_text().splitlines()
        assert len(said) == 4 and all("set AWS_CA_BUNDLE" in line for line in said), said
        agent.end()
        site.env["AWS_CA_BUNDLE"] = bundle
        agent = site.agent(mount, *FAST)
        site.sync(mount)
        site.check("volume", [agent, mount, *servers])


def lock():
    with Site("directory") as site:
        (here, there), servers = site.volume("volume", 128, mounts=2)
        file, name = here.at / "file", here.at / ".outrider-archive"
        file.write_text("data")
        name.write_text("a user's")
        os.chown(name, USER, USER)

        def is_private():
            return name.stat().st_uid == 0 and name.stat().st_mode & 0o077 == 0

        def is_active(agent):
            return (site.status(there)["agent"] or {}).get("pid") == agent.process.pid

        agent = site.agent(here, *FAST, *RELEASE_ALL)
        until("the file is released", lambda: is_offline(file))
        (aside,) = here.at.glob(".outrider-archive.*")
        assert aside.read_text() == "a user's" and aside.stat().st_uid == USER
        name.chmod(0o644)
        until("the agent has protected the file", is_private)
        agent.end()

        run("chown", "-R", USER, here.at)
        inode = name.stat().st_ino
        for kind in ("--exclusive", "--shared"):
            holder = Service(site, "holder", ["flock", "--no-fork", kind, name, "sleep", "1000"])
            until("a program holds the lock",
                  lambda: subprocess.run(["flock", "-n", name, "true"]).returncode)
            until("status knows that it is no agent", lambda: site.status(there)["state"] == "down")
            agent = site.agent(here, *FAST, *RELEASE_ALL)
            until("the agent is active", lambda: is_active(agent))
            assert file.read_text() == "data" and is_private() and name.stat().st_ino == inode
            agent.end()
            holder.end()

        agents = [site.agent(mount, *FAST) for mount in (here, there)]
        site.sync(here)
        (standby,) = (agent for agent in agents if not is_active(agent))
        time.sleep(4)
        assert "archiving" not in standby.log.read_text().splitlines()[-1]
        (active,) = (agent for agent in agents if agent is not standby)
        name.rename(here.at / "renamed")
        until("the agent is deposed", lambda: "taken over" in active.log.read_text())
        site.sync(here)
        site.check("volume", [*agents, here, there, *servers])


if __name__ == "__main__":
    commands = {each.__name__: each for each in (targets, objects, certificate, lock)}
    if len(sys.argv) != 2 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    commands[sys.argv[1]]()
