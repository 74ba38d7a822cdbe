"""Races a user on one mount against root on another, and prints each forbidden success.

usage: permissions.py HERE THERE CASE ROUNDS

HERE and THERE are one empty directory on two mounts. In each round the user repeats a call while
root puts something of its own under the name. The last line counts the user's outcomes.
"""

import collections
import ctypes
import errno
import multiprocessing
import os
import stat
import sys

HERE, THERE, CASE, ROUNDS = sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4])
USER = 1234
LIBC = ctypes.CDLL(None, use_errno=True)


def exchange(one, other):
    if LIBC.renameat2(-100, one.encode(), -100, other.encode(), 2) != 0:
        raise OSError(ctypes.get_errno(), "renameat2")


def make_file(path, uid=0):
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    os.write(fd, b"data")
    os.fchown(fd, uid, uid)
    os.close(fd)


def make_directory(path, uid=0):
    os.mkdir(path, 0o755)
    os.chown(path, uid, uid)


def create(at):
    fd = os.open(f"{at}/sticky/name", os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o644)
    owner = os.fstat(fd).st_uid
    os.close(fd)
    if owner != USER:
        print(f"opened a file of user {owner}", flush=True)


def replace(at):
    os.rename(f"{at}/sticky/own", f"{at}/sticky/name")


# For each case: root's object, where it goes, whether the name is the user's before, the call.
MAKE, NAME, IS_TAKEN, CALL = {
    "create": (make_file, "sticky/name", False, create),
    "unlink": (make_file, "sticky/name", True, lambda at: os.unlink(f"{at}/sticky/name")),
    "rmdir": (make_directory, "sticky/name", True, lambda at: os.rmdir(f"{at}/sticky/name")),
    "replace": (make_file, "sticky/name", False, replace),
    "exchange": (
        make_file,
        "sticky/name",
        True,
        lambda at: exchange(f"{at}/sticky/own", f"{at}/sticky/name"),
    ),
    "reparent": (
        make_directory,
        "open/name",
        True,
        lambda at: os.rename(f"{at}/open/name", f"{at}/sticky/name"),
    ),
}[CASE]


def user(barrier):
    os.setgroups([])
    os.setgid(USER)
    os.setuid(USER)
    outcomes = collections.Counter()
    for number in range(ROUNDS):
        barrier.wait()
        try:
            CALL(f"{HERE}/{number}")
            outcomes["done"] += 1
        except OSError as error:
            outcomes[errno.errorcode[error.errno]] += 1
            if error.errno not in (errno.EACCES, errno.EPERM):
                print(f"round {number}: {error}", flush=True)
        barrier.wait()
    print("outcomes", dict(outcomes), flush=True)


def prepare(at):
    for path, mode in (at, 0o755), (f"{at}/sticky", 0o1777), (f"{at}/open", 0o777):
        os.mkdir(path)
        os.chmod(path, mode)
    make_file(f"{at}/sticky/own", USER)
    if IS_TAKEN:
        MAKE(f"{at}/{NAME}", USER)
    MAKE(f"{at}/roots")


def main():
    for number in range(ROUNDS):
        prepare(f"{THERE}/{number}")
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(2, timeout=120)
    child = context.Process(target=user, args=(barrier,))
    child.start()
    for number in range(ROUNDS):
        at = f"{THERE}/{number}"
        before = os.stat(f"{at}/roots")
        # With the directories' locks on the user's host its lookups are quick, and root's rename
        # gets in between them and the change.
        os.stat(f"{HERE}/{number}/sticky/own")
        barrier.wait()
        os.rename(f"{at}/roots", f"{at}/{NAME}")
        barrier.wait()
        try:
            after = os.stat(f"{at}/{NAME}")
        except FileNotFoundError:
            after = None
        is_cut = after and stat.S_ISREG(after.st_mode) and after.st_size != before.st_size
        if not after or after.st_ino != before.st_ino or is_cut:
            print(f"round {number}: root's entry was changed", flush=True)
    child.join()
    sys.exit(child.exitcode)


main()
