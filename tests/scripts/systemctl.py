#!/usr/bin/python3
"""A stand-in for systemctl on the hosts of `sites.py`. It runs the units' own command lines.

    systemctl enable|disable [--now] UNIT
    systemctl start|stop|is-enabled UNIT
    systemctl default

`default` starts the enabled units, as a boot does. A test starts the service of a timer.
"""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

UNITS, ENABLED, RUNNING = map(Path, ("/usr/lib/systemd/system", "/etc/enabled", "/run/units"))


def assignments(text: str) -> list[tuple[str, str]]:
    """The lines of the form KEY=VALUE."""
    return re.findall(r"^(\w+)=(.*)$", text.replace("\\\n", " "), re.MULTILINE)


def settings(unit: str) -> list[tuple[str, str]]:
    """The settings of a unit, which may be an instance."""
    if "@" not in unit:
        return assignments((UNITS / unit).read_text())
    name, instance, kind = re.split(r"[@.]", unit)
    return assignments((UNITS / f"{name}@.{kind}").read_text().replace("%i", instance))


def command(unit: str) -> tuple[list[str], dict[str, str]]:
    """The words of ExecStart, and their environment."""
    variables, words = {"PATH": os.environ["PATH"]}, []
    for key, value in settings(unit):
        if key == "Environment":
            variables.update(assignments(value))
        elif key == "EnvironmentFile" and (value[0] != "-" or Path(value[1:]).exists()):
            variables.update(assignments(Path(value.lstrip("-")).read_text()))
    for word in shlex.split(dict(settings(unit))["ExecStart"]):
        if re.fullmatch(r"\$\w+", word):
            words += shlex.split(variables.get(word[1:], ""))
        else:
            words.append(re.sub(r"\$\$|\${(\w+)}", lambda it: variables[it[1]] if it[1] else "$",
                                word))
    return words, variables


def start(unit: str) -> int:
    """Starts a service in a process group of its own, and waits for it if it is a single job."""
    if unit.endswith(".timer"):
        return 0
    words, variables = command(unit)
    with open(f"/var/log/{unit}.log", "ab") as log:
        process = subprocess.Popen(words, env=variables, stdin=subprocess.DEVNULL, stdout=log,
                                   stderr=log, start_new_session=True)
    (RUNNING / unit).write_text(str(process.pid))
    return process.wait() if ("Type", "oneshot") in settings(unit) else 0


def stop(unit: str) -> None:
    """Terminates a service's processes, and waits for them."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        group = int((RUNNING / unit).read_text())
        (RUNNING / unit).unlink()
        os.killpg(group, signal.SIGTERM)
        while True:
            time.sleep(0.02)
            os.killpg(group, 0)


def main(words: list[str]) -> int:
    """Carries out a command, and returns its exit status."""
    for folder in ENABLED, RUNNING:
        folder.mkdir(exist_ok=True)
    if len(words) > 1 and "." not in words[-1]:
        words[-1] += ".service"
    match words:
        case ["enable", *now, unit] if settings(unit):
            (ENABLED / unit).touch()
            return start(unit) if now == ["--now"] else 0
        case ["disable", *now, unit]:
            (ENABLED / unit).unlink()
            if now == ["--now"]:
                stop(unit)
        case ["start", unit]:
            return start(unit)
        case ["stop", unit] if settings(unit):
            stop(unit)
        case ["is-enabled", unit]:
            return int(not (ENABLED / unit).exists())
        case ["default"]:
            return sum(start(unit.name) for unit in ENABLED.iterdir())
        case _:
            sys.exit(__doc__)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
