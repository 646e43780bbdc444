"""Keeps a copy of the keys of a prefix, and prints it whenever it has changed.

Usage: python3 follow.py PREFIX HOST:PORT...
"""

import itertools
import json
import sys
import time
from collections.abc import Iterator
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

# A watch is never silent for more than 15 seconds.
TIMEOUT_SECONDS = 25


def events(url: str) -> Iterator[tuple[str, str, Any]]:
    """Yields the name, the id and the data of each server-sent event."""
    with urlopen(url, timeout=TIMEOUT_SECONDS) as response:
        fields: dict[str, str] = {}
        for line in response:
            name, _, value = line.decode().rstrip("\n").partition(":")
            if name:
                fields[name] = value
            elif "event" in fields:
                yield fields["event"], fields.get("id", ""), json.loads(fields["data"])
                fields = {}


class Copy:
    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.values: dict[str, str] = {}
        # Where the watch continues; empty if the keys have to be listed.
        self.position = ""

    def read(self, node: str) -> None:
        query = {"prefix": self.prefix}
        values: dict[str, str] = {}
        while True:
            with urlopen(f"{node}/kv?{urlencode(query)}", timeout=TIMEOUT_SECONDS) as response:
                page = json.load(response)
            values.update((item["key"], item["value"]) for item in page["items"])
            if page["next"] is None:
                break
            query.update(cursor=page["next"], position=page["position"])
        self.values, self.position = values, page["position"]
        self.show()

    def watch(self, node: str) -> None:
        query = urlencode({"prefix": self.prefix, "position": self.position})
        changes = []
        for name, position, data in events(f"{node}/watch?{query}"):
            if name == "compacted":
                self.position = ""
                return
            if name in ("put", "delete"):
                changes.append(data)
                if data.get("more"):
                    continue
                for change in changes:
                    if "value" in change:
                        self.values[change["key"]] = change["value"]
                    else:
                        self.values.pop(change["key"], None)
                changes.clear()
                self.show()
            # If the stream ends within a revision, all of that revision is read again.
            if position and not changes:
                self.position = position

    def show(self) -> None:
        print(json.dumps(self.values, sort_keys=True), flush=True)


def main(prefix: str, *addresses: str) -> None:
    copy = Copy(prefix)
    for address in itertools.cycle(addresses):
        try:
            if not copy.position:
                copy.read(f"http://{address}")
            copy.watch(f"http://{address}")
        except HTTPError as error:
            print(f"{address}: {error.read().decode().strip()}", file=sys.stderr)
            # The history is gone, or the store has got its second cluster meanwhile.
            if error.code in (400, 410):
                copy.position = ""
        except (OSError, HTTPException) as error:
            print(f"{address}: {error}", file=sys.stderr)
        time.sleep(0.5)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
