"""A checked writer on each node, on one claim. `workloads/records.py` describes their ledger."""

import array
import tempfile
import time
from pathlib import Path

import pods
from api import Object
from cluster import Cluster
from commands import expect, expect_equal, run, wait


class Writers:
    def __init__(self, cluster: Cluster) -> None:
        self.ledger = Path(tempfile.mkdtemp(prefix="ledger", dir=cluster.logs))
        self.nodes = [node.name for node in cluster.nodes]
        pods.create_claim("records", "16Gi")
        for node in self.nodes:
            spec = self.spec(node)
            spec["containers"][0]["command"] = ["python3", "/workloads/records.py", "write", node]
            pods.create_stateful_pod(f"writer-{node}", spec)
        self.wait_progress()

    def spec(self, node: str) -> Object:
        spec = pods.pod_spec("records", node)
        pods.add_host_path(spec, "ledger", str(self.ledger), read_only=False)
        return spec

    def times(self, node: str) -> list[float]:
        """When the node's records were synced."""
        ledgers = self.ledger.glob(f"{node}-*.synced")
        return sorted(at for path in ledgers for at in array.array("d", path.read_bytes()))

    def wait_progress(self) -> None:
        """Waits until each writer has synced more records, and read the other's."""
        for node, count in {node: len(self.times(node)) for node in self.nodes}.items():
            wait(f"the writer on {node}", lambda: len(self.times(node)) > count + 30)

    def pause(self, since: float) -> float:
        """The longest time in which a writer synced nothing."""
        series = [[since] + [at for at in self.times(node) if at > since] for node in self.nodes]
        now = time.monotonic()
        return max(b - a for times in series for a, b in zip(times, times[1:] + [now]))

    def take_errors(self, node: str) -> set[str]:
        path = self.ledger / f"{node}.errors"
        if not path.exists():
            return set()
        return set(path.rename(path.with_suffix(".taken")).read_text().splitlines())

    def expect_no_errors(self) -> None:
        expect_equal("losses", [path.read_text() for path in self.ledger.glob("lost")], [])
        for node in self.nodes:
            expect_equal(f"errors on {node}", self.take_errors(node), set())

    def stop(self) -> None:
        run("kubectl", "delete", "statefulsets,pods", "--all")
        self.expect_no_errors()

    def verify(self) -> int:
        """Reads every synced record on each node. Returns their number."""
        count = sum(len(self.times(node)) for node in self.nodes)
        for pod in [pods.create_pod(f"reader-{node}", self.spec(node)) for node in self.nodes]:
            found = int(pod.sh("python3 /workloads/records.py verify", seconds=600))
            expect(found == count, f"{pod.name} has compared {found} of {count} records")
        return count
