"""The checks by name, in an order that needs few installs. Each can also run alone."""

from typing import Callable

from checks import claims, faults, isolation, lifecycle, metrics, numbers, outages, page, postgres
from checks import replacement, snapshots, upgrades, values
from release import Release

CHECKS: dict[str, Callable[[Release], None]] = {
    "values": values.check,
    "page": page.check,
    "claims": claims.check,
    "access": claims.check_access,
    "isolation": isolation.check,
    "metrics": metrics.check,
    "snapshots": snapshots.check,
    "postgres": postgres.check,
    "faults": faults.check,
    "container": outages.check_container,
    "shutdown": outages.check_shutdown,
    "uninstall": lifecycle.check_uninstall,
    "wiped": lifecycle.check_wiped,
    "external": lifecycle.check_external,
    "corrected": upgrades.check_corrected,
    "upgrade": upgrades.check,
    "replacement": replacement.check,
    "lost": outages.check_lost,
    "numbers": numbers.check,
}
