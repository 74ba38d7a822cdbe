"""The cluster's programs, from conda-forge and Debian. They are unpacked, not installed."""

import shutil
from pathlib import Path

from commands import expect, run

CONDA = [f"kubernetes-{part}=1.34" for part in ("server", "node", "client")]
CONDA += ["kubernetes-helm=4", "etcd", "runc>=1.4"]
DEBIAN = ["containerd", "busybox-static", "containernetworking-plugins"]


def fetch(tools: Path) -> None:
    """Fills the directory, unless it has these packages."""
    stamp, wanted = tools / "packages", " ".join(CONDA + DEBIAN)
    if stamp.exists() and stamp.read_text() == wanted:
        return
    expect(shutil.which("micromamba"), "install micromamba, which fetches Kubernetes and Helm")
    print(f"fetching {wanted}")
    shutil.rmtree(tools, ignore_errors=True)
    downloads = tools / "downloads"
    downloads.mkdir(parents=True)
    create = "micromamba create --quiet --yes --override-channels -c conda-forge".split()
    run(*create, "--root-prefix", downloads, "--prefix", tools / "conda", *CONDA, seconds=1800)
    run("apt-get", "-qq", "download", *DEBIAN, cwd=downloads, seconds=1800)
    for package in downloads.glob("*.deb"):
        run("dpkg-deb", "--extract", package, tools / "debian")
    shutil.rmtree(downloads)
    stamp.write_text(wanted)


def search_path(tools: Path) -> str:
    """A PATH that has the programs before the system's."""
    system = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"]
    return ":".join([f"{tools}/conda/bin", *(f"{tools}/debian{it}" for it in system), *system])
