"""Hooks of schemathesis."""

import re

import schemathesis

# With a made-up value in one of these, no request would reach its handler.
ROUTING_HEADERS = ["KV-Cluster-Id", "KV-Shard-Map"]


@schemathesis.hook
def before_load_schema(context, document):
    for item in document["paths"].values():
        for operation in item.values():
            operation["parameters"] = [
                it for it in operation["parameters"] if it["name"] not in ROUTING_HEADERS
            ]


@schemathesis.hook
def before_call(context, case, kwargs):
    """Keeps requests from waiting long."""
    case.query = {"timeout": "1s"} | (case.query or {})
    for name in ["timeout", "wait"]:
        if re.fullmatch(r"[0-9]+(\.[0-9]+)?([num]?s|m|h)", str(case.query.get(name))):
            case.query[name] = "100ms"


@schemathesis.check
def listed_names_are_known(context, response, case):
    """A request that fits the schema may break a rule, such as "`ttl` or `lease`, not both"."""
    if response.status_code == 400 and case.meta.generation.mode.is_positive:
        mismatch = "is not a (parameter|field)|(unknown|missing) (field|variant)|is a switch"
        assert not re.search(mismatch, response.text), response.text
