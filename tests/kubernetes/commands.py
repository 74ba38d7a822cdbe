"""Commands, waits and expectations. Each command and wait has a timeout."""

import subprocess
import time
from pathlib import Path
from typing import Callable, TypeVar

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
T = TypeVar("T")
Word = str | Path


class Failure(Exception):
    """A check has failed, or could not run."""


class Refusal(Failure):
    """A command has exited with an error."""

    def __init__(self, command: str, output: str) -> None:
        super().__init__(f"{command}: {output}")
        self.output = output


def run(*words: Word, stdin: str = "", seconds: float = 180, cwd: Path | None = None) -> str:
    """Runs a command, which must succeed, and returns its output."""
    command = " ".join(map(str, words))
    try:
        done = subprocess.run(
            words, input=stdin, capture_output=True, text=True, timeout=seconds, cwd=cwd
        )
    except subprocess.TimeoutExpired as error:
        raise Failure(f"{command}: timed out after {seconds} s: {error.stderr!r}") from None
    if done.returncode:
        raise Refusal(command, (done.stdout + done.stderr).strip())
    return done.stdout.strip()


def wait(what: str, probe: Callable[[], T], seconds: float = 120, interval: float = 0.25) -> T:
    """Polls until the probe returns a true value without a failure."""
    deadline = time.monotonic() + seconds
    while True:
        cause = ""
        try:
            if result := probe():
                return result
        except (Failure, OSError) as error:
            cause = f": {error}"
        expect(time.monotonic() < deadline, f"waited {seconds} s for {what}{cause}")
        time.sleep(interval)


def expect(condition: object, otherwise: str) -> None:
    if not condition:
        raise Failure(otherwise)


def expect_equal(what: str, found: T, expected: T) -> None:
    expect(found == expected, f"{what}: expected {expected!r}, found {found!r}")


def expect_refusal(reason: str, action: Callable[..., object], *arguments: object) -> None:
    """The action's command must fail, and print the reason."""
    try:
        result = action(*arguments)
    except Refusal as refusal:
        expect(reason in refusal.output, f"expected {reason!r} from {refusal}")
    else:
        raise Failure(f"expected {reason!r}, but {arguments} succeeded: {result}")
