"""Compares /openapi.json with what throwaway nodes do: check.py KV_DAEMON"""

import contextlib
import copy
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import jsonschema_rs
import requests
import schemathesis
from schemathesis.specs.openapi import checks

HERE = Path(__file__).resolve().parent

# A node connects to the addresses in some bodies, so only these bodies, which have none, are
# generated. Every other operation with a body needs a fixed example.
GENERATED_BODIES = {
    "put_key",
    "run_transaction",
    "grant_lease",
    "transfer_leader",
    "update_cluster",
    "limit_moves",
}
STREAMS = {"watch", "stream_events"}
# After these, generated requests would get no further than the check of their token.
LOCKING = {"enable_auth"}


@contextlib.contextmanager
def node(program, cluster):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    flags = f"--host 127.0.0.1 --port {port} --id {cluster}1 --cluster-name {cluster} --data-dir {cluster}"
    url = f"http://127.0.0.1:{port}"
    with subprocess.Popen([program, *flags.split()], env={"RUST_LOG": "error"}) as process:
        try:
            for _ in range(600):
                with contextlib.suppress(requests.ConnectionError):
                    if requests.get(f"{url}/readyz", timeout=30).ok:
                        break
                time.sleep(0.1)
            yield url
            assert process.poll() is None, "the node has ended"
        finally:
            process.kill()


def operations(document):
    return [
        (path, method, operation)
        for path, item in document["paths"].items()
        for method, operation in item.items()
    ]


def is_generated(operation):
    if "requestBody" in operation:
        return operation["operationId"] in GENERATED_BODIES
    return operation["operationId"] not in STREAMS | LOCKING


def forbid_unlisted_fields(document):
    """Clients must accept the fields of newer servers, but this server must list all of its own."""
    for schema in document["components"]["schemas"].values():
        if "properties" in schema and "additionalProperties" not in schema:
            schema["additionalProperties"] = False


def check_client(url):
    generate = (
        f"openapi-python-client generate --url {url}/openapi.json --meta none --fail-on-warning"
    )
    subprocess.run(generate.split(), check=True)
    subprocess.run(
        [sys.executable, HERE / "use_client.py", url],
        env=os.environ | {"PYTHONPATH": "."},
        check=True,
    )


def open_stream(document, url, path, **query):
    """Returns a function that checks all events up to one of a given name, and returns its data."""
    response = requests.get(url + path, query, stream=True, timeout=60)
    assert response.ok, response.text
    content = document["paths"][path]["get"]["responses"]["200"]["content"]
    schemas = content[response.headers["content-type"].split(";")[0]]["schema"]["x-events"]
    lines = response.iter_lines(decode_unicode=True)

    def wait_for(name):
        deadline = time.monotonic() + 120
        while time.monotonic() < deadline:
            event = dict(line.split(":", 1) for line in iter(lines.__next__, ""))
            assert event, f"{path} has ended before the event {name}"
            data, schema = json.loads(event["data"]), schemas[event["event"]]
            jsonschema_rs.validate(schema | {"components": document["components"]}, data)
            if event["event"] == name:
                return data
        raise AssertionError(f"{path} sends no event {name}")

    return wait_for


def check_examples(document, url, other_url, joining_url, rights_url):
    """What must not be generated, and the answers that generated requests hardly reach."""
    schema = schemathesis.openapi.from_dict(document)
    unchecked = {it["operationId"] for _, _, it in operations(document) if not is_generated(it)}

    def call(name, status=200, path=None, server=url, **parts):
        case = schema.find_operation_by_id(name).Case(path_parameters=path, **parts)
        response = case.call(base_url=server, timeout=60)
        assert response.status_code == status, (name, response.text)
        case.validate_response(
            response,
            checks=[
                checks.content_type_conformance,
                checks.response_headers_conformance,
                checks.response_schema_conformance,
            ],
        )
        unchecked.discard(name)
        return response

    wait_for_change = open_stream(document, url, "/watch", key="{user:7}", prev=True)
    wait_for_raft = open_stream(document, url, "/events")
    unchecked -= STREAMS
    call("put_key", 201, {"key": "{user:7}"}, query={"ttl": "1h"}, body="Zürich".encode())
    assert wait_for_change("put")["value"] == "Zürich"
    call("delete_key", 200, {"key": "{user:7}"})
    wait_for_change("delete")
    wait_for_raft("status")

    lease = call("grant_lease", 201, body={"ttl": "1h"}).json()["id"]
    key = {"key": "a"}
    call("put_key", 201, key, query={"lease": lease}, body=b"\xff")
    call("put_key", 200, key, query={"lease": lease, "prev": "true"}, body=b"1")
    call("list_keys", query={"separator": "/"})
    for name in ["get_lease", "renew_lease", "revoke_lease"]:
        call(name, path={"id": lease})
    steps = [{"put": key | {"value": "1"}}, {"get": key}, {"list": {}}, {"expire": key}]
    call(
        "run_transaction",
        body={"success": [{"transaction": {"success": steps}}, {"delete": {"key": "b"}}]},
    )
    call("get_digest", query=call("request_digests").json())
    call("resume_writes", path=call("pause_writes").json())

    call("get_history", query={"key": "a"})
    call("undo_revision", query={"rev": "2", "dry_run": "true"})

    grant, name = {"keys": {"prefix": "pay/"}, "read": True}, {"name": "pay"}
    call("add_role", server=rights_url, body=name | {"grants": [grant]})
    call("update_role", 200, name, rights_url, body={"grant": [grant | {"write": True}]})
    call("add_user", server=rights_url, body=name | {"password": "secret"})
    call("update_user", 200, name, rights_url, body={"grant": ["pay"]})
    call("add_token", server=rights_url, body={"user": "pay", "ttl": "1h"})
    for operation in ["get_role", "get_user"]:
        call(operation, 200, name, rights_url)
    call("set_quota", server=rights_url, query={"prefix": "pay/", "limit": "200MiB"})
    call("list_quotas", server=rights_url)
    call("remove_quota", server=rights_url, query={"prefix": "pay/"})
    call("enable_auth", server=rights_url)

    address = url.removeprefix("http://")
    call("add_member", body={"address": address})
    call("update_member", path={"id": "a1"}, body={"address": address})
    call("transfer_leader", body={"id": "a1"})

    first_map = {"carp": 2, "name": "kv", "slot_bits": 4, "members": [{"id": "a", "urls": [url]}]}
    call("put_map", query={"dry_run": "true"}, body=first_map)
    call("put_map", body=first_map)
    call("plan_change", body={"add": {"id": "b", "urls": [other_url]}})
    call("check_leases", body=call("get_map").json())
    call("add_cluster", body={"id": "b", "urls": [other_url]})
    call("get_map", query={"since": 1})
    call("move_tag", body={"tag": "user:7", "to": "b"})
    # A new cluster ends the idle watches, so this one begins after the move, at earlier events.
    for _ in range(1200):
        if requests.head(url + "/watch?key={user:7}&cluster=a", timeout=60).status_code == 421:
            break
        time.sleep(0.1)
    wait_for_change = open_stream(document, url, "/watch", key="{user:7}", cluster="a", position=0)
    assert wait_for_change("moved")["owner"] == "b"
    assert open_stream(document, url, "/watch")("progress")["revision"]
    assert ",b=" in call("list_keys", query={"prefix": "none/"}).json()["position"]
    # A cluster answers for another one only when it knows the id of the store.
    for _ in range(1200):
        if requests.get(other_url + "/carp", timeout=60).headers.get("KV-Store-Id"):
            break
        time.sleep(0.1)
    for operation in ["list_keys", "delete_keys"]:
        assert call(operation, query={"prefix": "none/", "cluster": "b"}).json()["cluster"] == "b"
    call("attach_cluster", body={"clusters": {"b": [other_url]}})
    call("adopt_map", 404, body={"from": "missing"})
    call("ask_cluster", 400, headers={"KV-Time-Left-Ms": "1000"}, body=b"")
    call("check_departed_keys", body=b"[]")
    call(
        "join_cluster",
        202,
        server=joining_url,
        body={"addresses": [other_url.removeprefix("http://")]},
    )
    assert not unchecked, f"these operations need an example: {unchecked}"


def check_generated_requests(document, url):
    document = copy.deepcopy(document)
    for path, method, operation in operations(document):
        if not is_generated(operation):
            del document["paths"][path][method]
    # Numbers are unsigned. `int64` is the nearest format that generators of clients know.
    Path("generated.json").write_text(json.dumps(document).replace('"int64"', '"uint64"'))
    command = ["schemathesis", "--config-file", HERE / "schemathesis.toml", "run", "generated.json"]
    environment = os.environ | {"SCHEMATHESIS_HOOKS": str(HERE / "hooks.py")}
    subprocess.run([*command, "--url", url], env=environment, check=True, timeout=600)


def main(program):
    with (
        tempfile.TemporaryDirectory() as scratch,
        contextlib.chdir(scratch),
        node(program, "a") as url,
        node(program, "b") as other_url,
        node(program, "c") as joining_url,
        node(program, "d") as rights_url,
    ):
        check_client(url)
        document = requests.get(f"{url}/openapi.json", timeout=60).json()
        schemathesis.openapi.from_dict(document).validate()
        forbid_unlisted_fields(document)
        check_examples(document, url, other_url, joining_url, rights_url)
        check_generated_requests(document, url)


if __name__ == "__main__":
    main(sys.argv[1])
