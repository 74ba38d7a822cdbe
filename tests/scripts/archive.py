"""The archiver on real mounts. Needs root; all traffic stays on 127.0.0.1.

tutorial            runs the commands of docs/archive/README.md
kills SECONDS       writes and reads while agents, mounts, servers and the S3 server are killed
resume [MIB MS]     measures what is sent for one file, with an outage every MS and one restart
rates [MIB FILES]   measures the first byte of an offline file, and copying against cp -a
recall [FILES]      measures how fast a released tree of small files comes back
directory, s3       the gate's short tests
owners, readers     those of recalling, releasing and pinning
obstacles           that of leases, a read-only mount and a full volume

The program is $OUTRIDER, with outrider-archive beside it. The S3 server is $RCLONE, or rclone.
If $MINIO names that program, kills uses it instead, over HTTPS; that needs openssl and curl.
Everything is created below $TMPDIR.
"""

import contextlib
import errno
import fcntl
import hashlib
import json
import os
import random
import select
import shutil
import signal
import socket
import socketserver
import stat
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import hosts
import sessions
from faulty_s3 import FaultyS3
from hosts import OUTRIDER, run

RCLONE = os.environ.get("RCLONE", "rclone")
MINIO = os.environ.get("MINIO")
KEY, SECRET = "archive-test-key", "archive-test-secret"
MIB = 1 << 20
FAST = ["--settle=0s", "--catalog-interval=200ms", "--poll-interval=100ms",
        "--retry-interval=200ms"]
RELEASE_ALL = ["--high=0", "--low=0", "--min-resident=1s"]


def until(what, is_so, seconds=90):
    """Polls slowly, since most conditions run a program."""
    hosts.until(what, lambda: is_so() or time.sleep(0.1), seconds)


def environment(home):
    """One without the caller's credentials, endpoints and proxies."""
    programs = [shutil.which(program) for program in (OUTRIDER, RCLONE)]
    folders = [str(Path(program).absolute().parent) for program in programs if program]
    path = os.pathsep.join(folders + [os.environ["PATH"]])
    return {"PATH": path, "HOME": str(home), "TMPDIR": str(home)}


def free_port():
    """A port below the ephemeral range, so that no connection takes it meanwhile."""
    while True:
        port = random.SystemRandom().randrange(10_000, 32_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


class Service:
    """A process that can be killed and started again."""

    def __init__(self, site, name, words):
        self.site, self.words = site, words
        self.log, self.process = site.dir / f"{name}.log", None
        site.callback(self.end)
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            words = [str(word) for word in self.words]
            self.process = subprocess.Popen(words, stdout=log, stderr=log, env=self.site.env)

    def end(self, number=signal.SIGKILL):
        if self.process.poll() is None:
            self.process.send_signal(number)
            self.process.wait(90)


class Site(contextlib.ExitStack):
    """A target, and the volumes and processes around it."""

    def __init__(self, kind, is_tls=False):
        super().__init__()
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="outrider-")))
        self.push(self.tell_failure)
        self.env, self.objects = environment(self.dir), self.dir / "store/bucket/prefix"
        self.objects.mkdir(parents=True)
        self.target, self.s3 = self.objects, None
        if kind == "directory":
            return
        self.target, address = "s3://bucket/prefix", f"127.0.0.1:{free_port()}"
        self.env.update(AWS_ENDPOINT_URL=f"http://{address}", AWS_ACCESS_KEY_ID=KEY,
                        AWS_SECRET_ACCESS_KEY=SECRET)
        if kind == "faulty":
            self.s3 = FaultyS3(self, self.dir / "store", is_tls and self.certificate())
            self.env["AWS_ENDPOINT_URL"] = self.s3.url
        elif kind == "minio":
            self.start_minio(address)
        else:
            self.s3 = Service(self, "s3", [
                RCLONE, "serve", "s3", "--addr", address, "--auth-key", f"{KEY},{SECRET}",
                "--etag-hash=", self.dir / "store"])

    def certificate(self):
        """Creates a certificate for 127.0.0.1 that agents trust. Returns it and its key."""
        folder = self.dir / "certs"
        folder.mkdir()
        new = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes"]
        run(*new, "-subj", "/CN=authority", "-keyout", "ca.key", "-out", "ca.crt", cwd=folder)
        run(*new, "-subj", "/CN=server", "-keyout", "private.key", "-out", "public.crt",
            "-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "subjectAltName=IP:127.0.0.1",
            "-addext", "basicConstraints=CA:FALSE", cwd=folder)
        self.env["AWS_CA_BUNDLE"] = str(folder / "ca.crt")
        return folder / "public.crt", folder / "private.key"

    def start_minio(self, address):
        folder, url = self.certificate()[0].parent, f"https://{address}"
        self.env.update(AWS_ENDPOINT_URL=url, MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=SECRET,
                        MINIO_BROWSER="off", MINIO_UPDATE="off")
        self.s3 = Service(self, "s3", [
            MINIO, "server", "--quiet", "--address", address, "--certs-dir", folder,
            self.dir / "minio"])
        create = ["curl", "--fail", "--cacert", folder / "ca.crt", "--user", f"{KEY}:{SECRET}",
                  "--aws-sigv4", "aws:amz:us-east-1:s3", "-X", "PUT", f"{url}/bucket"]
        until("the bucket exists",
              lambda: subprocess.run(create, env=self.env, capture_output=True).returncode == 0)

    def tell_failure(self, failure, *_):
        for log in sorted(self.dir.glob("*.log")) if failure else []:
            lines = log.read_text(errors="replace").splitlines()[-12:]
            print(log.name, *lines, sep="\n  ", file=sys.stderr)

    def volume(self, name, mib, mounts=1, servers=1):
        """Creates a volume. Returns its mounts and its servers."""
        volume = self.enter_context(hosts.Volume(self.dir / name))
        volume.push(volume.tell_failure)
        voters = [hosts.Host(volume, slot) for slot in range(servers)]
        mounted = [hosts.Host(volume) for _ in range(mounts)]
        volume.request("mkfs", OUTRIDER, "-s", f"{mib}M", "--recovery-ms", 11000)
        for host in voters + mounted:
            host.start()
        return mounted, voters

    def check(self, name, services):
        """Stops the services of a volume, which must then be clean."""
        for service in services:
            service.end(signal.SIGTERM)
        run(OUTRIDER, "check", self.dir / name)

    def agent(self, mount, *options):
        words = [OUTRIDER, "archive", "run", *options, mount.at, self.target]
        return Service(self, f"{Path(mount.device).name}-{mount.at.name}-agent", words)

    def archive(self, *words, codes=(0,)):
        """Runs a command. Returns its JSON if it has any, else its standard error."""
        words = [OUTRIDER, "archive", *map(str, words)]
        done = subprocess.run(words, env=self.env, text=True, capture_output=True, timeout=3600)
        assert done.returncode in codes, done
        return json.loads(done.stdout) if "--json" in words else done.stderr

    def status(self, mount):
        return self.archive("status", "--json", mount.at, codes=(0, 3, 4))

    def sync(self, mount, *options):
        self.archive("sync", "--timeout=50m" if options else "--timeout=2m", *options, mount.at)


def is_offline(path):
    (found,) = json.loads(run(OUTRIDER, "stat", "--json", path))["files"]
    return found["offline_blocks"] > 0 and found["online_blocks"] == 0


def tutorial():
    page = "archive/README.md"
    with tempfile.TemporaryDirectory(prefix="outrider-") as home:
        # The namespaces make its ports free, and end whatever it leaves behind.
        words = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        with sessions.Shell(words, environment(home)) as shell:
            assert shell.run("ip link set lo up") == (0, [])
            for _, language, block in sessions.blocks(page):
                if language == "console":
                    sessions.run_session(page, block, lambda _: shell)
                elif language == "sh":
                    status, lines = shell.run(f"set -e\n{block}set +e")
                    assert status == 0, lines


def make_odd_tree(root, outside):
    """Creates one of everything that a rebuild must bring back."""
    os.chdir(root)
    os.makedirs("dir/empty")
    for name in [b"new\nline", b"\xff\xfe", b"...", b"..a", b"%41", b"x" * 255, b"dir/plain"]:
        Path(os.fsdecode(name)).write_bytes(name * 1000)
    Path("empty").touch()
    Path("dir/large").write_bytes(random.randbytes(16 * MIB + 5000))
    with open("sparse", "wb") as file:
        for at in [MIB, 3 * MIB + 17]:
            os.pwrite(file.fileno(), b"data", at)
        file.truncate(5 * MIB + 1)
    os.link("dir/plain", "link")
    os.symlink(outside, "outside")
    os.mkfifo("fifo")
    os.mknod("device", stat.S_IFCHR | 0o640, os.makedev(300, 70000))
    for name in ["dir", "link", "outside", "fifo"]:
        os.chown(name, 1234, 5678, follow_symlinks=False)
    os.chmod("link", 0o6751)
    entries = [(1, 7, -1), (2, 5, 42), (4, 5, -1), (16, 5, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr("dir", "system.posix_acl_default", acl)
    os.setxattr("...", "system.posix_acl_access", acl)
    os.setxattr("link", b"user.\xff", bytes(range(256)))
    os.setxattr("outside", "trusted.note", b"of the link", follow_symlinks=False)
    os.utime("outside", ns=(1, 1_000_000_002), follow_symlinks=False)
    run("chattr", "+i", "sparse", "dir/empty")
    os.chmod(".", 0o1775)
    os.chdir("/")


def describe(root):
    """Everything about a tree but its inode numbers, ctimes and atimes."""
    found = {}
    for path in [root, *root.rglob("*")]:
        of = path.lstat()
        names = os.listxattr(path, follow_symlinks=False)
        more = {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
        if stat.S_ISLNK(of.st_mode):
            more["target"] = os.readlink(path)
        elif stat.S_ISREG(of.st_mode):
            more["data"] = hashlib.sha256(path.read_bytes()).hexdigest()
        if path.name in ("sparse", "empty"):
            more["flags"] = run("lsattr", "-d", path).split()[0], of.st_blocks
        fields = of.st_mode, of.st_uid, of.st_gid, of.st_nlink, of.st_rdev, of.st_mtime_ns
        found[str(path.relative_to(root))] = (*fields, more)
    del found[".outrider-archive"]
    return found


def assert_same(found, wanted):
    names = [name for name in {*found, *wanted} if found.get(name) != wanted.get(name)]
    assert not names, [(name, found.get(name), wanted.get(name)) for name in names]


def directory():
    """An odd tree survives a rebuild. Bad objects and catalogs are named."""
    with Site("directory") as site:
        (old,), servers = site.volume("old", 128)
        outside = site.dir / "outside"
        outside.mkdir()
        agent = site.agent(old, *FAST, *RELEASE_ALL)
        until("the agent has begun", lambda: "archiving" in agent.log.read_text())
        make_odd_tree(old.at, outside)
        wanted, before = describe(old.at), outside.stat()
        site.sync(old, "--sweep")
        until("a file is released", lambda: is_offline(old.at / "sparse"))
        site.check("old", [agent, old, *servers])

        (new,), servers = site.volume("new", 128)
        head = max((site.objects / "catalog").iterdir())
        whole = head.read_bytes()
        head.write_bytes(whole[: whole.index(b"\n") + 5])
        refusal = site.archive("rebuild", new.at, site.target, codes=(1,))
        assert f"{head.name}: line 2: " in refusal, refusal
        head.write_bytes(whole)
        rebuilt = site.archive("rebuild", "--json", new.at, site.target)
        assert rebuilt["displaced"] == 0 and is_offline(new.at / "dir/large"), rebuilt
        assert "not empty" in site.archive("rebuild", new.at, site.target, codes=(1,))

        (tail,) = site.objects.glob(f"data/*/*.{16 * MIB}")
        name, good = str(tail.relative_to(site.objects)), tail.read_bytes()
        tail.write_bytes(good[::-1])
        agent = site.agent(new, *FAST)
        try:
            raise AssertionError(f"read {len((new.at / 'dir/large').read_bytes())} bytes")
        except OSError as error:
            assert error.errno == errno.EIO, error
        until("status names the object", lambda: name in json.dumps(site.status(new)["problems"]))
        assert name in agent.log.read_text()
        (bad,) = site.archive("verify", "--json", new.at, site.target, codes=(3,))["bad"]
        assert (bad["object"], bad["path"], bad["repaired"]) == (name, "dir/large", False), bad
        tail.write_bytes(good)

        def is_readable():
            with contextlib.suppress(OSError):
                return (new.at / "dir/large").read_bytes()

        until("the refusal has ended", is_readable)
        assert_same(describe(new.at), wanted)
        assert outside.stat() == before and not os.listxattr(outside)
        site.check("new", [agent, new, *servers])


def s3():
    """A reader waits out an outage and a change of agents. Old copies are pruned."""
    with Site("s3") as site:
        (mount,), servers = site.volume("volume", 128)
        first, file = site.agent(mount, *FAST, *RELEASE_ALL), mount.at / "file"
        for data in [b"old", random.randbytes(MIB + 1)]:
            file.write_bytes(data)
            site.sync(mount)
        until("the file is released", lambda: is_offline(file))
        second = site.agent(mount, *FAST, *RELEASE_ALL)
        until("an agent stands by", lambda: "another agent is active" in second.log.read_text())
        site.s3.end()
        with subprocess.Popen(["sha256sum", file], stdout=subprocess.PIPE, text=True) as reader:
            try:
                until("the outage shows", lambda: site.status(mount)["errors"]["stage"])
                assert site.status(mount)["waiters"][0]["path"] == "file"
                first.end()
                site.s3.start()
                assert reader.communicate(timeout=90)[0][:64] == hashlib.sha256(data).hexdigest()
            finally:
                reader.kill()
        site.sync(mount, "--sweep")
        pruned = site.archive("prune", "--json", "--keep=0s", mount.at, site.target)
        assert (pruned["deleted_objects"], pruned["kept_objects"]) == (1, 1), pruned
        assert site.archive("verify", "--json", mount.at, site.target)["bytes"] == len(data)
        assert "outrider_archive_up 1" in run(OUTRIDER, "archive", "metrics", mount.at)
        site.env["AWS_SECRET_ACCESS_KEY"] = SECRET + "-wrong"
        said = site.archive("verify", mount.at, site.target, codes=(1,)) + second.log.read_text()
        assert "403" in said and SECRET not in said and KEY not in said, said
        site.check("volume", [second, mount, *servers])


def online_mib(path):
    return int(run(OUTRIDER, "stat", "-s", "online_blocks", path)) / 256


def readers():
    """With all intervals at an hour, only the blocking call can tell the agent of a waiter."""
    with Site("directory") as site:
        (here, there), servers = site.volume("volume", 384, mounts=2)
        tree, data = there.at / "tree", random.randbytes(80 * MIB)
        small = [tree / str(number // 10) / str(number) for number in range(60)]
        for path in small:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(path.name)
        large, sparse = there.at / "large", there.at / "sparse"
        large.write_bytes(data)
        with sparse.open("wb") as file:
            # Its second window is shorter than the hole before it, and a hole follows.
            os.pwrite(file.fileno(), data[: 16 * MIB], 0)
            os.pwrite(file.fileno(), data[:MIB], 40 * MIB)
            file.truncate(1 << 40)
        agent = site.agent(here, *FAST)
        until("the agent has begun", lambda: "archiving" in agent.log.read_text())
        site.sync(there)
        assert site.archive("release", "--json", tree, large, sparse)["moved_files"] == 62
        agent.end()
        agent = site.agent(there, "--poll-interval=1h", "--stage-interval=1h")
        large = here.at / "large"

        def read(path, mib):
            words = ["dd", f"if={path}", "iflag=direct", "bs=1M", f"count={mib}", "status=none"]
            return subprocess.run(words, capture_output=True, timeout=120, check=True).stdout

        assert read(large, 1) == data[:MIB]
        for path in small[:12]:
            assert read(path, 1).decode() == path.name
        until("later files are staged", lambda: not is_offline(small[12]))
        assert online_mib(large) == 16 and is_offline(small[-1])
        assert read(large, 17) == data[: 17 * MIB]
        until("two windows are staged ahead", lambda: online_mib(large) == 64)
        assert site.archive("recall", "--json", small[-1].parent)["moved_files"] == 10
        site.archive("recall", tree, sparse, there.at / "large")
        assert (online_mib(large), online_mib(sparse)) == (80, 17) and large.read_bytes() == data
        site.check("volume", [agent, here, there, *servers])


def obstacles():
    """Leases delay no other file, and a volume that was filled completely is emptied."""
    with Site("directory") as site:
        (mount,), _ = site.volume("old", 128)
        signal.signal(signal.SIGIO, signal.SIG_IGN)
        with (mount.at / "leased").open("wb", buffering=0) as leased:
            leased.write(b"data")
            fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            (mount.at / "other").write_text("data")
            agent = site.agent(mount, *FAST, *RELEASE_ALL, "--threads=1")
            until("the other file is released", lambda: is_offline(mount.at / "other"))
            until("the lease is reported", lambda: "keeps a lease" in agent.log.read_text())
        site.sync(mount)
        agent.end()

        read_only = hosts.Host(mount.volume, None, "-o", "ro")
        read_only.start()
        done = subprocess.run([OUTRIDER, "archive", "run", read_only.at, site.target],
                              env=site.env, text=True, capture_output=True, timeout=60)
        assert done.returncode == 1 and "the mount is read-only" in done.stderr, done
        read_only.end(signal.SIGTERM)

        for size in [4 * MIB, 50_000, 0]:
            try:
                for number in range(1_000_000):
                    (mount.at / f"{size}-{number}").write_bytes(b"x" * size)
            except OSError as error:
                assert error.errno == errno.ENOSPC, error
        done = subprocess.run([OUTRIDER, "archive", "status", mount.at],
                              env=site.env, text=True, capture_output=True, timeout=60)
        assert "the volume is full" in done.stdout, done
        site.agent(mount, *FAST)
        until("files are released", lambda: shutil.disk_usage(mount.at).free > 20 * MIB)
        assert (mount.at / "other").read_text() == "data"


def owners():
    """Users without privilege use the commands on files, on another mount than the agent's."""
    with Site("directory") as site:
        (here, there), servers = site.volume("old", 128, mounts=2)
        site.dir.chmod(0o755)
        # The users may not be able to reach the build directory.
        program = shutil.copy(Path(shutil.which(OUTRIDER)).with_name("outrider-archive"), site.dir)
        home = there.at / "home"
        (home / "sub").mkdir(parents=True)
        for name in ["a", "sub/b", "sub/c", "foreign"]:
            (home / name).write_text(name)
        (home / "link").symlink_to("foreign")
        run("chown", "-Rh", "5001:5001", home)
        os.chown(home / "foreign", 5002, 5002)

        def user(uid, *words, code=0):
            done = subprocess.run([program, *words, "--json"], user=uid, group=uid, extra_groups=[],
                                  cwd=home, text=True, capture_output=True, timeout=300)
            assert done.returncode == code, done
            return json.loads(done.stdout)

        def refusals(uid, *words):
            return {it["path"]: it["reason"] for it in user(uid, *words, code=3)["failed"]}

        def listed(uid, path):
            found = user(uid, "ls", path)["files"]
            return {it["path"]: (it["state"], it["copied"], it["pinned"]) for it in found}

        assert listed(5001, "a") == {"a": ("online", False, False)}
        agent = site.agent(here, *FAST)
        until("the agent has begun", lambda: "archiving" in agent.log.read_text())
        site.sync(there)
        assert list(refusals(5001, "release", ".")) == ["./foreign"]
        assert listed(5001, ".") == {
            "./foreign": ("online", None, None),
            **{name: ("offline", True, False) for name in ["./a", "./sub/b", "./sub/c"]}}
        assert "regular file" in refusals(5001, "release", "link")["link"]
        assert user(5001, "pin", "sub")["moved_files"] == 2
        for command in ["pin", "unpin", "release"]:
            assert "not permitted" in refusals(5002, command, "sub/b")["sub/b"]
        assert "not permitted" in refusals(5002, "unpin", "sub")["sub"]
        assert listed(5002, "sub/b") == {"sub/b": ("online", None, None)}
        assert "is pinned" in refusals(5001, "release", "sub/b")["sub/b"]
        assert "covers it" in refusals(5001, "unpin", "sub/b")["sub/b"]
        (home / "a").chmod(0o600)
        assert list(refusals(5002, "recall", "a")) == ["a"] and is_offline(home / "a")
        assert user(5001, "recall", "a")["moved_files"] == 1 and not is_offline(home / "a")
        site.sync(there)

        agent.end()
        assert user(5001, "release", "--timeout=200ms", "a", code=4)["stopped"]
        assert "no agent is running" in site.archive("release", home / "a", codes=(4,))
        agent = site.agent(here, *FAST, *RELEASE_ALL)
        until("the pins are counted", lambda: site.status(there)["pinned_files"] == 2)
        until("the others are released", lambda: is_offline(home / "a"))
        assert listed(5001, "sub/b") == {"sub/b": ("online", True, True)}
        site.check("old", [agent, here, there, *servers])

        (new,), servers = site.volume("new", 128)
        site.archive("rebuild", new.at, site.target)
        agent, home = site.agent(new, *FAST), new.at / "home"
        assert listed(5001, "sub/b") == {"sub/b": ("offline", True, True)}
        assert user(5001, "recall", "sub")["moved_files"] == 2
        assert (home / "sub/b").read_text() == "sub/b"
        user(5001, "unpin", "sub")
        site.sync(new)
        assert user(5001, "release", "sub")["moved_files"] == 2
        site.check("new", [agent, new, *servers])


def content(number):
    """The data of the file with this number: mostly small, some of several windows."""
    chance = random.Random(number)
    return chance.randbytes(1 + chance.randrange(chance.choice([9000, MIB, 4 * MIB, 24 * MIB])))


class Load:
    """A writer and a reader. They expect errors, but no wrong byte."""

    def __init__(self, site, mounts):
        self.site, self.mounts, self.is_over = site, mounts, False
        self.written, self.bytes, self.reads, self.errors, self.wrong = [], 0, 0, 0, []
        self.threads = [threading.Thread(target=self.repeat, args=[step], daemon=True)
                        for step in (self.write, self.read)]
        for thread in self.threads:
            thread.start()

    def repeat(self, step):
        while not self.is_over:
            try:
                step(random.choice(self.mounts))
            except OSError:
                self.errors += 1
                time.sleep(0.2)

    def write(self, mount):
        # All of it is read back twice afterwards.
        time.sleep(1.5)
        if self.site.archive("wait", "--timeout=2s", mount.at, codes=(0, 1)):
            return
        number = len(self.written) + self.errors
        data = content(number)
        # Only a mounted volume has the folder.
        with open(mount.at / "data" / str(number), "xb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        self.written.append(number)
        self.bytes += len(data)

    def read(self, mount):
        time.sleep(0.2)
        if self.written:
            number = random.choice(self.written)
            if (mount.at / "data" / str(number)).read_bytes() != content(number):
                self.wrong.append(number)
            self.reads += 1

    def stop(self):
        self.is_over = True
        for thread in self.threads:
            thread.join(300)
            assert not thread.is_alive(), "the load hangs"
        assert not self.wrong, f"wrong bytes in {self.wrong}"

    def compare(self, mount):
        for number in self.written:
            assert (mount.at / "data" / str(number)).read_bytes() == content(number), number


def kills(seconds):
    with Site("minio" if MINIO else "s3") as site:
        mounts, servers = site.volume("old", 256, mounts=3, servers=2)
        (mounts[0].at / "data").mkdir()
        options = [*FAST, "--high=60", "--low=30", "--sweep-interval=30s"]
        agents = [site.agent(mount, *options) for mount in mounts[:2]]
        site.sync(mounts[0])
        load, end, count = Load(site, mounts), time.monotonic() + seconds, {}
        site.callback(setattr, load, "is_over", True)
        while time.monotonic() < end:
            time.sleep(random.uniform(2, 8))
            kind, victims = random.choice(
                [("agent", agents), ("mount", mounts), ("server", servers), ("s3", [site.s3])])
            count[kind] = count.get(kind, 0) + 1
            # Both agents or both servers include the active one.
            victims = random.sample(victims, random.randint(1, min(2, len(victims))))
            for victim in victims:
                victim.end()
            time.sleep(random.uniform(0, 2))
            for victim in victims:
                victim.start()
            for agent in (agent for agent in agents if agent.process.poll() is not None):
                agent.start()
        load.stop()
        site.sync(mounts[0], "--sweep")
        released = site.status(mounts[0])["counters"]["released_bytes"]
        site.archive("prune", "--keep=0s", mounts[0].at, site.target)
        load.compare(mounts[2])
        site.archive("verify", "--dry-run", mounts[0].at, site.target)
        site.check("old", agents + mounts + servers)
        (new,), servers = site.volume("new", 256)
        site.archive("rebuild", new.at, site.target)
        agent = site.agent(new, *options)
        load.compare(new)
        site.check("new", [agent, new, *servers])
        print(f"killed {count}; wrote {len(load.written)} files with {load.bytes // MIB} MiB; "
              f"released {released // MIB} MiB; {load.reads} reads, {load.errors} errors meanwhile")
        print("all files are intact, also after a prune and after a rebuild")
        assert released > 0


def resume(mib=4096, period_ms=10_000):
    """The server takes each body before it refuses, which wastes the most."""
    with Site("faulty") as site:
        (mount,), servers = site.volume("volume", mib + mib // 8 + 256)
        with (mount.at / "file").open("wb") as file:
            file.writelines(random.randbytes(MIB) for _ in range(mib))
        start, outages = time.monotonic(), set()

        def fault(_, path):
            number, phase = divmod((time.monotonic() - start) * 1000 / period_ms, 1)
            if "/data/" in path and 0.2 < phase < 0.5:
                outages.add(number)
                return 503, "SlowDown"

        site.s3.fault = fault
        options = ["--settle=0s", "--high=100", f"--retry-interval={period_ms // 5}ms"]
        agent = site.agent(mount, *options)
        until("half is sent", lambda: site.s3.received > mib * MIB // 2, 3000)
        agent.end()
        assert "archive.copy" not in run(OUTRIDER, "list-hidden-xattrs", mount.at / "file")
        agent.start()
        site.archive("sync", "--timeout=50m", mount.at)
        ratio, site.s3.fault = site.s3.received / (mib * MIB), lambda *_: None
        print(f"sent {ratio:.3f} times {mib} MiB in {time.monotonic() - start:.0f} s, "
              f"through {len(outages)} outages and one restart")
        assert site.archive("verify", "--json", "-n", mount.at, site.target)["bytes"] == mib * MIB
        assert len(list(site.objects.glob("data/*/*"))) == -(-mib // 16) + 1, "garbage is left"
        assert outages, "the copy ended before the first outage; choose a shorter period"
        assert ratio <= 1.2
        site.check("volume", [agent, mount, *servers])


def timed(work):
    start = time.monotonic()
    work()
    return time.monotonic() - start


def copy_rate(site, mount, folder, total):
    """The seconds of cp -a with a sync, and of an agent, for the new files in a folder."""
    def stable():
        lines = run(OUTRIDER, "changes", "--data", mount.at).splitlines()
        return len(lines) > total

    run("sync", "-f", folder)
    until("the feed has all files", stable)
    plain = site.dir / "store/plain"
    run("cp", "-a", folder, plain)
    shutil.rmtree(plain)
    cp = timed(lambda: (run("cp", "-a", folder, plain), run("sync", "-f", plain)))
    shutil.rmtree(plain)
    start, agent = time.monotonic(), site.agent(mount, "--settle=0s", "--poll-interval=100ms")
    while site.status(mount)["counters"]["copied_files"] < total:
        assert time.monotonic() < start + 900
        time.sleep(0.1)
    seconds = time.monotonic() - start
    site.sync(mount)
    agent.end()
    return cp, seconds


def rates(mib=1024, files=3000):
    with Site("directory") as site:
        (here, there), servers = site.volume("volume", 2 * mib + 512, mounts=2)
        site.archive("wait", "--timeout=1ms", here.at, codes=(1,))
        large, small = here.at / "large", here.at / "small"
        large.mkdir()
        for number in range(4):
            with (large / str(number)).open("wb") as file:
                file.writelines(random.randbytes(MIB) for _ in range(mib // 4))
        cp, agent = copy_rate(site, here, large, 4)
        print(f"large files: {mib / agent:.0f} MiB/s, {cp / agent:.2f} of cp -a with a sync")
        small.mkdir()
        for number in range(files):
            (small / str(number)).write_bytes(random.randbytes(4000))
        cp, agent = copy_rate(site, here, small, 4 + files)
        print(f"small files: {files / agent:.0f} a second; cp -a with a sync: {files / cp:.0f}")
        agent = site.agent(here, "--poll-interval=100ms")
        site.sync(here)
        took = [timed(lambda: site.archive("release", tree)) for tree in (large, small)]
        print(f"release: {mib / took[0]:.0f} MiB/s, and {files / took[1]:.0f} small files a second")
        agent.end()
        agent, times = site.agent(here), []
        site.sync(here)
        # In no order, or the agent would stage ahead.
        for path in (there.at / "small" / str(n) for n in random.sample(range(files), 30)):
            time.sleep(random.uniform(0, 0.1))
            times.append(1000 * timed(path.read_bytes))
        print(f"first byte on another mount: median {statistics.median(times):.0f} ms, "
              f"longest {max(times):.0f} ms")
        site.check("volume", [agent, here, there, *servers])


def delay_requests(site, seconds):
    """Puts a proxy before the S3 server, for the processes that start later."""
    port = int(site.env["AWS_ENDPOINT_URL"].rsplit(":", 1)[1])

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as s3:
                ends, last = {self.request: s3, s3: self.request}, s3
                for end in ends:
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while data := (source := select.select(ends, [], [])[0][0]).recv(MIB):
                    if last is s3 and source is not s3:
                        time.sleep(seconds)
                    ends[source].sendall(data)
                    last = source

    class Proxy(socketserver.ThreadingTCPServer):
        daemon_threads, request_queue_size = True, 128

    proxy = site.enter_context(Proxy(("127.0.0.1", 0), Relay))
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    site.callback(proxy.shutdown)
    site.env["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{proxy.server_address[1]}"


def drop_cache(folder):
    """Makes the next reads of its files go to the disk."""
    run("sync", "-f", folder)
    for path in filter(Path.is_file, folder.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def recall_rates(kind, files):
    with Site(kind) as site:
        (here, there), servers = site.volume("volume", 512 + files // 50, mounts=2)
        plain, tree = site.dir / "store/plain", there.at / "tree"
        for number in range(files):
            path = plain / str(number // 100) / str(number)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(random.randbytes(4000))
        drop_cache(plain)
        cp = timed(lambda: (run("cp", "-a", plain, tree), run("sync", "-f", tree)))
        agent = site.agent(here, *FAST, "--threads=32")
        until("the agent has begun", lambda: "archiving" in agent.log.read_text())
        site.sync(there)
        if kind == "s3":
            delay_requests(site, 0.02)
        agent.end()
        agent = site.agent(here)

        def seconds(work):
            site.sync(there)
            assert site.archive("release", "--json", tree)["moved_files"] == files
            # Nothing of the tree stays in the kernel's cache.
            there.end(signal.SIGTERM)
            there.start()
            drop_cache(site.objects)
            return timed(work)

        diff = seconds(lambda: run("diff", "-r", plain, tree))
        print(f"{kind}: diff -r on another mount: {files / diff:.0f} files a second", flush=True)
        for mount, which in [(there, "another"), (here, "the agent's")]:
            recalled = seconds(lambda: site.archive("recall", mount.at / "tree"))
            print(f"{kind}: archive recall on {which} mount: {files / recalled:.0f} files a "
                  f"second, {cp / recalled:.2f} of cp -a into the volume with a sync", flush=True)
        site.check("volume", [agent, here, there, *servers])


def recall(files=5000):
    """Each request to S3 takes 20 ms longer. Both cp and the agent read from the disk."""
    recall_rates("directory", files)
    recall_rates("s3", files)


if __name__ == "__main__":
    commands = {each.__name__: each for each in (tutorial, kills, resume, rates, directory, s3)}
    commands.update(recall=recall, owners=owners, readers=readers, obstacles=obstacles)
    if len(sys.argv) < 2 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    commands[sys.argv[1]](*map(int, sys.argv[2:]))
