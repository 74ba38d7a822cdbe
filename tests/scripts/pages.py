"""Page cache coherence while two hosts use a file: pages.py MOUNT MOUNT SECONDS CASE...

SECONDS is the duration of each race. The cases "kept" and "asynchronous" need -o pagecache on the
second mount, and "strict" needs default options. Those in ALSO_AT_REST run a second time on
backdated files, which read-only opens read through the page cache.
"""

import ctypes
import fcntl
import mmap
import os
import platform
import random
import struct
import sys
import time
import traceback

PAGE = mmap.PAGESIZE
HOSTS = sys.argv[1:3]
SECONDS = float(sys.argv[3])
ALSO_AT_REST = """
    copied followed forbidden grown mixed reported rewritten rotated sought trimmed withdrawn
""".split()

is_at_rest = False


def make(name, data):
    """A new file; its paths on both hosts."""
    paths = [f"{host}/{name}" for host in HOSTS]
    with open(paths[0], "wb") as file:
        file.write(data)
    if is_at_rest:
        os.utime(paths[0], (0, 0))
    # RELEASE arrives after close(2) has returned.
    time.sleep(0.05)
    return paths


def content(path):
    with open(path, "rb") as file:
        return file.read()


def rounds():
    """1, 2, ... for the duration of a race, and at least a few."""
    end, count = time.monotonic() + SECONDS, 0
    while (began := time.monotonic()) < end or count < 3:
        count += 1
        yield count
        if (took := time.monotonic() - began) > 0.9:
            print(f"a round has taken {took:.1f} s", flush=True)


def race(*jobs):
    """Runs each in a process of its own."""
    pids = []
    for job, *arguments in jobs:
        pids.append(os.fork())
        if pids[-1] == 0:
            try:
                job(*arguments)
                os._exit(0)
            except Exception:
                traceback.print_exc()
                os._exit(1)
    ends = [os.waitpid(pid, 0)[1] for pid in pids]
    assert not any(ends), ends


def reads():
    """How many READ requests the second mount has received."""
    lines = os.getxattr(HOSTS[1], "outrider.counters").decode().splitlines()
    return int(dict(line.split() for line in lines)["fuse.read"])


def strict():
    """The page cache serves read(2) of a fresh file only if it is immutable, until it changes."""
    paths = make("strict", b"first")

    def set_immutable(is_set):
        set_flags, immutable = 0x40086602, 0x10
        with open(paths[0]) as file:
            fcntl.ioctl(file, set_flags, struct.pack("l", immutable * is_set))

    def is_cached(fd):
        os.pread(fd, 9, 0)
        before = reads()
        return os.pread(fd, 9, 0) == b"first" and reads() == before

    mutable = os.open(paths[1], os.O_RDONLY)
    assert not is_cached(mutable)
    set_immutable(True)
    immutable = os.open(paths[1], os.O_RDONLY)
    # The kernel may reclaim the page at any time.
    assert any(is_cached(immutable) for _ in range(9))
    set_immutable(False)
    os.write(os.open(paths[0], os.O_WRONLY), b"second")
    assert os.pread(immutable, 9, 0) == os.pread(mutable, 9, 0) == b"second"


def kept():
    """A file stays cached until it changes, even if the change keeps its size and mtime."""

    def is_spared(size, readings):
        path = make("spared", b"")[1]
        os.truncate(path, size)
        counts = [content(path) and reads() for _ in range(readings)]
        os.unlink(path)
        return counts[-2] == counts[-1]

    # A kernel may reclaim pages at any time, and some do so without memory pressure.
    for size, readings in [(5, 2), (17 << 20, 2)]:
        assert any(is_spared(size, readings) for _ in range(9)), size
    paths = make("kept", b"first")
    assert content(paths[1]) == b"first"
    old = os.stat(paths[1])
    reader = os.open(paths[1], os.O_RDONLY)
    for path, text in zip(paths, [b"there", b"here!"]):
        os.write(os.open(path, os.O_WRONLY), text)
        os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))
        assert os.pread(reader, 9, 0) == text


def copied():
    """In-kernel copies return the latest data."""
    paths = make("copied", b"----")
    writer, (out, into) = os.open(paths[0], os.O_WRONLY), os.pipe()
    copy = os.open(f"{HOSTS[1]}/copy", os.O_RDWR | os.O_CREAT)
    ways = [
        lambda fd: os.read(out, os.sendfile(into, fd, 0, 4)),
        lambda fd: os.read(out, os.splice(fd, into, 4, 0)),
        lambda fd: os.pread(copy, os.copy_file_range(fd, copy, 4, 0, 0), 0),
    ]
    for access in [os.O_RDONLY, os.O_RDWR]:
        reader = os.open(paths[1], access)
        for way in 2 * ways:
            text = random.randbytes(4)
            os.pwrite(writer, text, 0)
            assert way(reader) == text


def by_aio(fd, writes, room, at):
    """Reads or writes by native AIO; returns the number of bytes."""
    numbers = (206, 207, 209, 208) if platform.machine() == "x86_64" else (0, 1, 2, 4)
    setup, destroy, submit, events = numbers
    call, long = ctypes.CDLL(None).syscall, ctypes.c_long
    context, event = long(), (ctypes.c_int64 * 4)()
    request = struct.pack("16xH2xIQQq16x", writes, fd, ctypes.addressof(room), len(room), at)
    assert call(setup, 1, ctypes.byref(context)) == 0
    assert call(submit, context, long(1), ctypes.byref(ctypes.c_char_p(request))) == 1
    assert call(events, context, long(1), long(1), event, None) == 1
    call(destroy, context)
    return event[2]


def asynchronous():
    """A read by native AIO gets what another host has appended."""
    for size, direct in [(PAGE, 0), (PAGE, os.O_DIRECT), (1 << 30, os.O_DIRECT)]:
        paths = make("asynchronous", b"")
        os.truncate(paths[0], size)
        reader = os.open(paths[1], os.O_RDONLY | direct)
        os.pwrite(os.open(paths[0], os.O_WRONLY), b"more", size)
        room = ctypes.create_string_buffer(PAGE)
        assert (by_aio(reader, False, room, size), room.value) == (4, b"more")


def grown():
    """Calls that use the cached size may end early until fstat, but return no wrong bytes."""
    room, (out, into) = ctypes.create_string_buffer(PAGE), os.pipe()
    copy = os.open(f"{HOSTS[1]}/copy", os.O_RDWR | os.O_CREAT)

    def take(count):
        return os.read(out, count) if count else b""

    ways = [
        lambda fd, at: ctypes.string_at(room, by_aio(fd, False, room, at)),
        lambda fd, at: take(os.sendfile(into, fd, at, PAGE)),
        lambda fd, at: take(os.splice(fd, into, PAGE, at)),
        lambda fd, at: os.pread(copy, os.copy_file_range(fd, copy, PAGE, at, 0), 0),
    ]
    for access in [os.O_RDONLY, os.O_RDWR]:
        for way in ways:
            paths = make("grown", b"old")
            writer, reader = os.open(paths[0], os.O_WRONLY), os.open(paths[1], access)
            assert way(reader, 0) == b"old"
            os.pwrite(writer, b"new", 3)
            assert way(reader, 0) in (b"old", b"oldnew")
            os.fstat(reader)
            assert way(reader, 0) == b"oldnew"
            os.ftruncate(writer, 2)
            assert way(reader, 0) == b"ol"
            os.close(reader)


def forbidden():
    """Permissions that another host has revoked are enforced, also after the file has grown."""
    paths = make("forbidden", b"-")
    writer, reader = os.open(paths[0], os.O_WRONLY), os.open(paths[1], os.O_RDONLY)
    os.chdir(HOSTS[1])
    os.setresuid(65534, 0, 0)
    for _ in rounds():
        mode = random.choice([0o600, 0o644])
        if random.random() < 0.5:
            os.fchmod(reader, 0o644)
        os.fchmod(writer, mode)
        os.write(writer, b"more")
        if random.random() < 0.5:
            os.read(reader, PAGE)
        assert os.access("forbidden", os.R_OK) == (mode == 0o644)


def keep_changing(path, change):
    """Repeats a change without a pause, so that Linux discards the attributes in most replies."""
    fd = os.open(path, os.O_WRONLY)
    for _ in rounds():
        change(fd)


LOCAL_CHANGES = [
    lambda fd: os.pwrite(fd, b"x", 0),
    lambda fd: os.posix_fallocate(fd, 0, 1),
]


def withdrawn():
    """Permissions that another host has revoked are enforced beside local changes."""

    def check(paths):
        os.chdir(HOSTS[1])
        os.setresuid(65534, 0, 0)
        for number in rounds():
            is_allowed = number % 2 == 0
            os.chmod(paths[0], 0o644 if is_allowed else 0o600)
            assert os.access("withdrawn", os.R_OK) == is_allowed, number

    for change in LOCAL_CHANGES:
        paths = make("withdrawn", b"x")
        race((check, paths), (keep_changing, paths[1], change))


def reported():
    """A size that fstat has reported can be mapped and sent, beside appends and local changes."""
    out, into = os.pipe()

    def append(path):
        fd = os.open(path, os.O_WRONLY | os.O_APPEND)
        for _ in rounds():
            os.write(fd, b"x" * 3001)
            time.sleep(random.random() / 1000)

    def check(fd):
        for _ in rounds():
            size = os.fstat(fd).st_size
            with mmap.mmap(fd, size, prot=mmap.PROT_READ) as mapping:
                assert mapping[size - 1] == ord("x"), size
            assert os.sendfile(into, fd, size - 1, 1) == 1, size
            assert os.read(out, 1) == b"x", size

    for change in LOCAL_CHANGES:
        paths = make("reported", b"x")
        reader = os.open(paths[1], os.O_RDONLY)
        appenders = [(append, path) for path in paths]
        race((check, reader), (keep_changing, paths[1], change), *appenders)
        os.close(reader)


def emptied():
    """After an open with O_TRUNC, the size includes what the other host has appended since."""
    paths = make("emptied", b"x")

    def append():
        fd = os.open(paths[0], os.O_WRONLY | os.O_APPEND)
        for _ in rounds():
            os.write(fd, b"x")

    def empty():
        for _ in rounds():
            fd = os.open(paths[1], os.O_WRONLY | os.O_TRUNC)
            least = os.stat(paths[0]).st_size
            assert os.fstat(fd).st_size >= least
            os.close(fd)

    race((append,), (empty,))


def appended():
    """The parts of an AIO append stay in order, even if pages must be invalidated first."""
    for _ in rounds():
        paths, data = make("appended", b"-"), random.randbytes(6 << 20)
        fd = os.open(paths[1], os.O_RDWR | os.O_APPEND | os.O_DIRECT)
        with mmap.mmap(fd, 1, mmap.MAP_PRIVATE) as page:
            assert page[:] == b"-"
            assert by_aio(fd, True, ctypes.create_string_buffer(data, len(data)), 0) == len(data)
        os.close(fd)
        assert content(paths[0]) == b"-" + data


def streamed():
    """A sequential reader sees what either host has just changed ahead of it."""
    data = bytearray(random.randbytes(256 * PAGE))
    files = [os.open(path, os.O_RDWR) for path in make("streamed", data)]
    for _ in rounds():
        for at in range(0, len(data) - 9 * PAGE, PAGE):
            assert os.pread(files[0], PAGE, at) == data[at : at + PAGE]
            fd, way = random.choice(files), random.randrange(20)
            ahead = at + random.randrange(8 * PAGE)
            if way == 0:
                data[ahead : ahead + 99] = new = random.randbytes(99)
                os.pwrite(fd, new, ahead)
            elif way == 1:
                data[ahead : ahead + 99], punch = bytes(99), 3
                place = ctypes.c_long(ahead), ctypes.c_long(99)
                assert ctypes.CDLL(None).fallocate(fd, punch, *place) == 0


def mapped():
    """Mappings and system calls see each other's changes without a sync."""
    files = [os.open(path, os.O_RDWR) for path in make("mapped", b"-" * PAGE)]
    one, other = [mmap.mmap(fd, PAGE) for fd in files]
    assert other[:3] == b"---"
    os.pwrite(files[0], b"a", 0)
    other[1:2] = b"b"
    assert os.pread(files[0], 3, 0) == b"ab-"
    one[2:3] = b"c"
    assert other[:3] == one[:3] == b"abc"


def mixed():
    """Every read method sees the data of every write method, on either host."""
    most, paths = 40 * PAGE, make("mixed", bytes(40 * PAGE))
    ways = [os.O_RDONLY, os.O_RDWR, os.O_WRONLY | os.O_APPEND]
    hosts = [[os.open(path, way) for way in ways] for path in paths]
    hosts = [(*fds, mmap.mmap(fds[1], most)) for fds in hosts]
    model, punch = bytearray(most), ctypes.CDLL(None).fallocate
    for _ in rounds():
        reader, fd, appender, mapping = random.choice(hosts)
        for way in random.choices(range(7), k=20):
            at = random.randrange(most // 2)
            data = random.randbytes(random.randint(1, random.choice([99, 2 * PAGE, most // 2])))
            part = slice(at, min(at + len(data), len(model)))
            assert os.fstat(fd).st_size == len(model)
            if way == 0:
                model = model.ljust(at, b"\0")
                model[at : at + os.pwrite(fd, data, at)] = data
            elif way == 1:
                model += data[: os.write(appender, data)]
            elif way == 2:
                os.ftruncate(fd, 2 * at)
                model = model[: 2 * at].ljust(2 * at, b"\0")
            elif way == 3:
                assert punch(fd, 3, ctypes.c_long(at), ctypes.c_long(len(data))) == 0
                model[part] = bytes(len(model[part]))
            elif way == 4:
                mapping[part] = model[part] = data[: len(model[part])]
            elif way == 5:
                assert mapping[part] == model[part]
            else:
                assert os.pread(random.choice([reader, fd]), len(data), at) == model[part]


def counted(beside=lambda fd: None):
    """Each process increments its own bytes in shared pages, by stores or calls; none is lost."""
    pages = 1000
    paths = make("counted", bytes(pages * PAGE))

    def count(host, own, stores):
        fd = os.open(paths[host], os.O_RDWR)
        numbers, last = memoryview(mmap.mmap(fd, 0)).cast("Q"), {}
        for number in rounds():
            at = random.choice([0, random.randrange(pages)]) * PAGE // 8 + own
            assert numbers[at] == last.get(at, 0), (own, at, numbers[at], last.get(at))
            if stores:
                numbers[at] = number
            else:
                os.pwrite(fd, struct.pack("Q", number), 8 * at)
            if own >= 2:
                beside(fd)
            last[at] = number
        there = memoryview(content(paths[1 - host])).cast("Q")
        assert all(there[at] == number for at, number in last.items())

    race(*[(count, own % 2, own, own < 4) for own in range(6)])


def resized():
    """The same during truncations, which suspend the kernel's writeback."""
    counted(lambda fd: os.ftruncate(fd, os.fstat(fd).st_size))


def flushed():
    """The same during writeback."""
    counted(lambda fd: os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED))


def followed():
    """A reader that follows a file sees all appended data, and nothing else."""
    if is_at_rest:
        follow_appends("followed-one", [0])
    follow_appends("followed", [0, 1])


def follow_appends(name, hosts):
    paths = make(name, b"x")
    readers = [os.open(path, os.O_RDONLY) for path in 2 * paths]
    appended = memoryview(mmap.mmap(-1, 16)).cast("Q")

    def append(host):
        fd = os.open(paths[host], os.O_WRONLY | os.O_APPEND)
        for _ in rounds():
            appended[host] += os.write(fd, b"x" * 37)

    def follow(fd):
        seen = 0
        for _ in rounds():
            least, more = 1 + sum(appended), os.read(fd, 1 << 20)
            seen += len(more)
            assert not more.strip(b"x"), (seen, len(more), more.count(0))
            assert more or seen >= least, (name, seen, least)

    race(*[(append, host) for host in hosts], *[(follow, fd) for fd in readers])
    assert all(content(path) == b"x" * (1 + sum(appended)) for path in paths)
    assert all(os.pread(fd, 9, sum(appended)) == b"x" for fd in readers)


def reread(name, change, *others):
    """While another host changes a file, a reader sees no byte that the file never held.

    As on ext4, only a read through the page cache that overlaps a truncation may return zeros.
    """
    paths = make(name, b"x")
    begun, ended = range(2)
    truncations = memoryview(mmap.mmap(-1, 16)).cast("Q")

    def truncate(call):
        truncations[begun] += 1
        result = call()
        truncations[ended] += 1
        return result

    def write():
        for _ in rounds():
            data = b"x" * random.randrange(random.choice([PAGE, 9 * PAGE, 99 * PAGE]))
            change(paths[0], data, truncate)
            time.sleep(random.random() / random.choice([50, 500]))

    def read(fd, reopens, may_be_paged):
        for _ in rounds():
            before = truncations[ended]
            data = content(paths[1]) if reopens else os.pread(fd, 1 << 20, 0)
            is_excused = may_be_paged and truncations[begun] > before
            assert 0 not in data or is_excused, (len(data), data.index(0), data.count(0))
            if random.random() < 0.5:
                # This causes page reads at any time.
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)

    # They are opened before the first change, which ends the file's rest.
    readers = [
        (read, os.open(paths[1], os.O_RDONLY), reopens, is_at_rest or reopens)
        for reopens in [False, False, True]
    ]
    race((write,), *readers, *others)


def rewritten():
    """The file is emptied and filled again."""

    def change(path, data, truncate):
        with truncate(lambda: open(path, "wb")) as file:
            file.write(data)

    reread("rewritten", change)


def trimmed():
    """The file is truncated at a random offset, and grows again."""

    def change(path, data, truncate):
        with open(path, "ab") as file:
            if random.random() < 0.2:
                truncate(lambda: file.truncate(random.randint(0, file.tell())))
            else:
                file.write(data[:999])

    reread("trimmed", change)


def rotated():
    """The file is emptied while the readers' host appends."""

    def append():
        with open(f"{HOSTS[1]}/rotated", "ab", 0) as file:
            for _ in rounds():
                file.write(b"x" * 99)
                time.sleep(random.random() / 500)

    def change(path, _, truncate):
        truncate(lambda: os.truncate(path, 0))

    reread("rotated", change, (append,))


def sought():
    """The file size includes all that another host has appended."""
    paths = make("sought", b"")
    appended = memoryview(mmap.mmap(-1, 8)).cast("Q")

    def append(fd):
        for _ in rounds():
            appended[0] += os.write(fd, b"x")
            time.sleep(random.random() / 500)

    def seek(fd):
        for _ in rounds():
            least, end = appended[0], os.lseek(fd, 0, os.SEEK_END)
            assert end >= least, (end, least)
            time.sleep(random.random() / 500)

    race((append, os.open(paths[0], os.O_WRONLY)), (seek, os.open(paths[1], os.O_RDONLY)))


def attributes():
    """stat shows the other host's last change, beside each kind of change on its own host."""

    def look(name, paths):
        for size in rounds():
            os.truncate(paths[0], 2 * size)
            time.sleep(random.random() / 1000)
            # The changes on this host leave odd sizes.
            seen = os.stat(paths[1]).st_size
            is_right = seen % 2 or seen == 2 * size
            assert is_right, f"beside {name}, stat shows {seen} after a truncation to {2 * size}"

    def repeat(path, change):
        for _ in rounds():
            change(path)
            time.sleep(random.random() / 500)

    def opened(change):
        def run(path):
            with open(path, "r+b", buffering=0) as file:
                change(file.fileno())
        return run

    changes = {
        "truncate": opened(lambda fd: os.ftruncate(fd, 10**6 + 1)),
        "chmod": lambda path: os.chmod(path, 0o600),
        "chown": lambda path: os.chown(path, 1, 1),
        "utimes": os.utime,
        "write": opened(lambda fd: os.pwrite(fd, b"x", 10**6)),
        "fallocate": opened(lambda fd: os.posix_fallocate(fd, 10**6, 1)),
    }
    for name, change in changes.items():
        paths = make(name, b"")
        race((look, name, paths), (repeat, paths[1], change))


def crowded():
    """More page reads than a mount has slots, while dirty pages need writeback."""
    paths = make("crowded", bytes(1500 * PAGE))

    def crowd(host):
        fd = os.open(paths[host], os.O_RDWR)
        numbers = memoryview(mmap.mmap(fd, 0)).cast("Q")
        for number in rounds():
            assert numbers[host] == number - 1
            numbers[host] = number
            for page in range(0, 1500, 2):
                os.posix_fadvise(fd, page * PAGE, PAGE, os.POSIX_FADV_WILLNEED)

    race((crowd, 0), (crowd, 1))


for case in sys.argv[4:]:
    for is_at_rest in [False, True] if case in ALSO_AT_REST else [False]:
        label = f"{case} at rest" if is_at_rest else case
        try:
            race((globals()[case],))
        except AssertionError:
            sys.exit(f"{label} has failed")
        print(label, "is right", flush=True)
