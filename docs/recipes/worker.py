"""Follows the key jobs/JOB/config, and works while it holds the lock jobs/JOB/lock.

Usage: python3 worker.py JOB HOST:PORT...
"""

import itertools
import os
import sys
import threading
import time
from base64 import b64encode
from typing import Any

import requests
from etcd3gw.client import Etcd3Client
from etcd3gw.exceptions import Etcd3Exception
from etcd3gw.lease import Lease
from etcd3gw.watch import Watcher

TTL_SECONDS = int(os.environ.get("LOCK_TTL", "30"))
ROUND_SECONDS = 2


class Session(requests.Session):
    """Gives every request a timeout. The client's own does not cover watches."""

    def send(self, request: requests.PreparedRequest, **options: Any) -> requests.Response:
        return super().send(request, **{**options, "timeout": 5})


def encode(text: str) -> str:
    return b64encode(text.encode()).decode()


class Worker:
    def __init__(self, job: str) -> None:
        self.job = job
        self.lock = f"jobs/{job}/lock"
        self.lease_id = 0
        self.last_seen: tuple[str, int | None] | None = None

    def run_round(self, node: Etcd3Client) -> None:
        # Watch before reading, so that no change falls between the two.
        changed = threading.Event()
        prefix, end = f"jobs/{self.job}/", f"jobs/{self.job}0"
        watcher = Watcher(node, prefix, lambda _: changed.set(), range_end=end)
        try:
            # The client hides the refusal of a watch. A read of the same keys shows it.
            values = {item["key"]: value for value, item in node.get_prefix(prefix)}
            config = values.get(f"{prefix}config".encode(), b"").decode()
            fence = self.try_lock(node)
            if (config, fence) != self.last_seen:
                has_worked = fence is not None and self.work(node, config, fence)
                print(f"{config}: holder {fence}" if has_worked else f"{config}: waits", flush=True)
                self.last_seen = (config, fence)
            # The client does not report a broken watch, and the lease needs its next renewal.
            changed.wait(ROUND_SECONDS)
        finally:
            watcher.stop()

    def try_lock(self, node: Etcd3Client) -> int | None:
        """Renews the lease, and returns the fencing number if the lock is ours."""
        if not self.lease_id or Lease(self.lease_id, node).refresh() <= 0:
            self.lease_id = node.lease(TTL_SECONDS).id
        if not node.get(self.lock):
            node.create(self.lock, "", Lease(self.lease_id, node))
        # The lease tells whose lock it is, even if the answer to an earlier attempt was lost.
        for _, key in node.get(self.lock, metadata=True):
            if int(key.get("lease", 0)) == self.lease_id:
                return int(key["create_revision"])
        return None

    def work(self, node: Etcd3Client, config: str, fence: int) -> bool:
        """Writes a result, unless the lock was lost. It may be repeated after an error."""
        is_held = {"key": encode(self.lock), "target": "CREATE", "create_revision": fence}
        put = {"key": encode(f"results/{self.job}"), "value": encode(config)}
        response = node.transaction({"compare": [is_held], "success": [{"request_put": put}]})
        return response.get("succeeded", False)


def main(job: str, *addresses: str) -> None:
    worker = Worker(job)
    # A client knows only one node, so go on to the next one after an error.
    for address in itertools.cycle(addresses):
        host, port = address.rsplit(":", 1)
        with Session() as session:
            node = Etcd3Client(host, int(port), api_path="/v3/", session=session)
            try:
                while True:
                    worker.run_round(node)
            except Etcd3Exception as error:
                print(f"{address}: {error.detail_text}", file=sys.stderr)
            except requests.RequestException as error:
                print(f"{address}: {error}", file=sys.stderr)
        time.sleep(0.5)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
