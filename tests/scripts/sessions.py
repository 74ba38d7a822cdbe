"""The sessions of the manual: blocks marked `console`, with commands and their output.

A command follows the prompt `# `, or `host2# ` on that host. It goes on after a backslash. The
lines below it are what it prints, and `...` stands for any lines. Sizes, times and long numbers
vary between runs, so only their presence is compared. A command must succeed, unless it
shows one of the failures in `EXIT_CODES`.

With OUTRIDER_BLESS=1, an output that differs is written to its page instead.

    sessions.py PAGE    runs the session of that page that is on standard input, on this host
"""

import contextlib
import os
import re
import select
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Callable, Iterator, Sequence

DOCS = Path(__file__).resolve().parents[2] / "docs"
PROMPT = re.compile(r"(host\d)?# (.*)")
VARYING = re.compile(
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\b[0-9a-f]{8,}\b"
    r"|\d{4}-\d\d-\d\d([T -]\d\d(:\d\d)*(\.\d+)?( UTC|Z)?)?"
    r"|\b\d+m \d+s\b|\b(?!0 B\b)\d+(\.\d+)? ?(%|([KMGT]iB|bytes|B|[KMG]|us|ms|s|m|min|h|days?)\b)"
    r"|\b\d{3,}\b|\d+ inodes?, \d+ items? in .*|(run|process) \d+|\d+ catalogs|/dev/loop\d+"
)
# These commands are repeated. What they report can follow the command before them by some seconds,
# and a busy machine can refuse a reload.
REPORT = re.compile(r"(kubectl .* -- )?outrider(-csi)? "
                    r"(status|df|doctor|quota du|reload|\S+ (list|ls|status))\b|df ")
# The exit code of a command, if the command or what it shows has this text. The first one counts.
EXIT_CODES = {
    r"has (\d+ )?errors?\b|with bad data;|^outrider bad-data list": 4,
    r"--brief .*\ndown:": 2,
    r"--brief .*\ndegraded:|^outrider repair|  warning  |\n(cat|cp|head): ": 1,
    r"or add --force|holds no Outrider volume": 1,
}
REPORT_SECONDS, BLESS_SECONDS, COMMAND_SECONDS = 45, 7, 300
IS_BLESSING = "OUTRIDER_BLESS" in os.environ
# These lines depend on the machine, on the moment, or on whether the shell is interactive.
LOCAL = re.compile(r"^bash: line \d+: +\d+ (Killed|Terminated)|cannot notice that it was paused"
                   r"|sync -f and syncfs do not wait|cannot drop the cached pages of .*/disk:"
                   r"|journal entries are not replayed yet|^outrider-archive: waiting: ")
END = "the command has exited with"


@dataclass
class Step:
    """A command, the lines in which the page shows it, and the output that it shows."""

    host: str
    command: str
    typed: list[str]
    shown: list[str]


class Shell(contextlib.AbstractContextManager["Shell"]):
    """A bash that keeps its directory, variables and jobs between commands."""

    def __init__(self, words: Sequence[str], environment: dict[str, str]) -> None:
        """The words start the shell."""
        self.process = subprocess.Popen([*words, "bash"], env=environment, bufsize=0,
                                        stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                                        stderr=subprocess.STDOUT)
        # Texts of its output, and the manual's names for them.
        self.names: dict[str, str] = {}
        # Further arguments for the commands that begin with these words.
        self.arguments: dict[str, str] = {}

    def __exit__(self, *_: object) -> None:
        assert self.process.stdin
        self.process.stdin.close()
        self.process.wait(COMMAND_SECONDS)

    def run(self, command: str) -> tuple[int, list[str]]:
        """A command's exit status, and the lines of its output and its errors."""
        assert self.process.stdin and self.process.stdout
        command += "".join(f" {more}" for start, more in self.arguments.items()
                           if command.startswith(start))
        self.process.stdin.write(f"{{ {command}\n}} </dev/null; echo {END} $?\n".encode())
        text = ""
        while not (end := re.search(rf"{END} (\d+)\n", text)):
            is_ready = select.select([self.process.stdout], [], [], COMMAND_SECONDS)[0]
            more = os.read(self.process.stdout.fileno(), 1 << 16) if is_ready else b""
            if not more:
                self.process.kill()
                raise RuntimeError(f"{command}: it does not end, after this output:\n{text}")
            text += more.decode()

        text = text[:end.start()]
        for actual, name in self.names.items():
            text = re.sub(rf"{re.escape(actual)}\b", name, text)
        lines = [line.rstrip() for line in text.splitlines() if not LOCAL.search(line)]
        return int(end[1]), "\n".join(lines).rstrip().splitlines()


def parse(block: str) -> list[Step]:
    """The steps of a session."""
    steps: list[Step] = []
    for line in block.splitlines():
        if steps and steps[-1].command.endswith("\\"):
            steps[-1].command += "\n" + line
            steps[-1].typed.append(line)
        elif prompt := PROMPT.fullmatch(line):
            steps.append(Step(prompt[1] or "host1", prompt[2], [line], []))
        else:
            steps[-1].shown.append(line)
    return steps


def is_shown(shown: list[str], printed: list[str]) -> bool:
    """Whether a command's output is what its page shows."""
    def plain(line: str) -> str:
        return " ".join(VARYING.sub("N", line).split()) + "\n"

    pattern = "".join("(.*\n)*" if line == "..." else re.escape(plain(line)) for line in shown)
    return re.fullmatch(pattern, "".join(map(plain, printed))) is not None


def run_step(step: Step, shell: Shell) -> list[str]:
    """Runs a command until it prints what the page shows, if it only reports. Returns its lines."""
    deadline = time.monotonic() + (BLESS_SECONDS if IS_BLESSING else REPORT_SECONDS)
    while True:
        status, printed = shell.run(step.command)
        if is_shown(step.shown, printed):
            text = "\n".join([step.command, *step.shown])
            codes = (code for pattern, code in EXIT_CODES.items() if re.search(pattern, text))
            assert status == next(codes, 0), f"{step.command}: it exits with {status}"
            return step.shown
        if not REPORT.match(step.command) or time.monotonic() > deadline:
            return printed
        time.sleep(0.5)


def run_session(page: str, block: str, shell_of: Callable[[str], Shell]) -> None:
    """Runs a session of this page, and compares its output. `shell_of` takes a host's name."""
    lines = []
    for step in parse(block):
        printed = run_step(step, shell_of(step.host))
        lines += step.typed + printed
        if printed != step.shown and not IS_BLESSING:
            raise AssertionError("\n".join([f"{page} shows:", *step.typed, *step.shown,
                                            "but the command prints:", *printed]))

    if lines != block.splitlines():
        text = (DOCS / page).read_text()
        (DOCS / page).write_text(text.replace(f"\n{block}```", "\n".join(["", *lines, "```"]), 1))


def blocks(page: str) -> Iterator[tuple[str, str, str]]:
    """The code blocks of a page, each after its heading and its language."""
    heading = ""
    for part in re.finditer(r"^#+ ([^\n]*)$|^```(\w*)\n(.*?)^```", (DOCS / page).read_text(),
                            re.MULTILINE | re.DOTALL):
        if part[1]:
            heading = part[1]
        else:
            yield heading, part[2], part[3]


if __name__ == "__main__":
    with Shell([], dict(os.environ)) as local:
        run_session(sys.argv[1], sys.stdin.read(), lambda _: local)
