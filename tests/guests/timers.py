"""The package's timers and their options, for a mount point whose name systemd escapes.

The guest's clock is advanced to make them due. Only the scrub's random delay is overridden.
"""

from guest import Guest, until
from hosts import MOUNT, Cluster
from incidents import Incident, require

AT = "/mnt/vm-images"
INSTANCE = r"mnt-vm\x2dimages"
SNAPSHOT = f"outrider-snapshot@{INSTANCE}"
# So low that the scrub runs long enough to be seen.
RATE = "--rate 256K/s"


def await_success(host: Guest, name: str) -> None:
    """Waits until a timer has fired, and its service has ended well."""

    def show(unit: str, field: str) -> str:
        return host.sh(f"systemctl show --value -p {field} '{name}.{unit}'")

    until(f"{name} has run", lambda: show("service", "InactiveEnterTimestampMonotonic") != "0")
    log = host.sh(f"journalctl -o cat -u '{name}.service'")
    require(show("service", "Result") == "success", f"{name} has failed:\n{log}")
    print(f"  {name}.timer fired at {show('timer', 'LastTriggerUSec')}", flush=True)


def snapshot(host: Guest) -> None:
    """The options are written after the timer is enabled, with no daemon-reload."""
    host.sh(f"""mkdir '{AT}/my home'
        date -s 'tomorrow 12:00:01'; systemctl enable --now '{SNAPSHOT}.timer'
        echo 'OPTIONS=--private --at "{AT}/my home"' > '/etc/outrider-snapshot/{INSTANCE}.conf'
        date -s 'today 12:06'""")
    await_success(host, SNAPSHOT)
    view = host.sh(f"systemctl disable -q --now '{SNAPSHOT}.timer'; ls -d {AT}/my*/.snapshots/*")
    status, said = host.attempt(f"setpriv --reuid 9 ls '{view}'")
    require(status != 0 and "denied" in said, f"{view} is not private: {said}")
    print(f"  {view} exists, and is private", flush=True)


def scrub(host: Guest) -> None:
    """Each change of the clock would begin the random delay of up to 3 hours again."""
    host.sh(f"""echo 'SCRUB_OPTIONS={RATE}' >> /etc/default/outrider
        cd /run/systemd/system; mkdir -p outrider-scrub.timer.d
        printf '[Timer]\\nRandomizedDelaySec=0\\n' > outrider-scrub.timer.d/delay.conf
        systemctl daemon-reload; systemctl start outrider-scrub.timer; date -s 'tomorrow 4:00'""")
    running = f"pgrep -f '^/usr/bin/outrider scrub .* {RATE}'"
    until(f"the scrub runs with {RATE}", lambda: host.attempt(running)[0] == 0)
    await_success(host, "outrider-scrub")
    said = host.sh(f"outrider scrub --min-age 30 --data {AT}")
    require(said.count("skipped") == 2, f"the volume has not recorded the scrub: {said}")
    print(f"  it has scrubbed metadata and data with {RATE}", flush=True)


def export(host: Guest) -> None:
    """A unit whose settings a generator reads finds them under an escaped name too."""
    host.sh(f"""mkdir -p /etc/outrider-export; cd /etc/outrider-export
        echo IMAGE={AT}/disk > '{INSTANCE}.conf'; systemctl daemon-reload
        systemctl start 'outrider-export@{INSTANCE}'; outrider export list | grep {AT}/disk
        systemctl stop 'outrider-export@{INSTANCE}'; rm '{INSTANCE}.conf'""")


def timers(cluster: Cluster) -> None:
    """One host moves its mount, runs the units, and gets its mount point and its time back."""
    host = cluster.hosts[0]
    host.sh("systemctl is-active outrider-scrub.timer; systemctl stop outrider-scrub.timer")
    cluster.create_volume("-O snapshots --lease-ms 10000")
    host.sh(f"""umount {MOUNT}; sed -i 's| {MOUNT} | {AT} |' /etc/fstab; systemctl daemon-reload
        systemctl start '{INSTANCE}.mount'; head -c 4M /dev/urandom > {AT}/disk; sync {AT}/disk""")
    for check in snapshot, scrub, export:
        check(host)
    host.sh(f"umount {AT}; date -s @$(cat /sys/class/rtc/rtc0/since_epoch)")
    cluster.use_device(cluster.device)
    host.start()


TIMERS = {"timers": Incident(timers)}
