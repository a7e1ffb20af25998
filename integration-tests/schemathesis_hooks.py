"""What scripts/schemathesis cannot learn from the description: how to get requests past the parser, and which refusals are right."""

import itertools
import json
import re
import zlib

import requests
import schemathesis
from schemathesis.core.failures import AcceptedNegativeData, ServerError
from schemathesis.openapi.checks import RejectedPositiveData

# Not n1: it takes the requests, and has to stay in the cluster.
NODES = ["n2", "n3", "n4"]
PARTITIONS = 16
WEIGHTS = itertools.cycle([2**32 - 1, 1, 3])
# The end of a backup's records, with none before it.
NO_RECORDS = bytes(34)

# Each parameter has its own schema, so OpenAPI cannot express the two kinds of rules below.
# Parameters that only some values of `op` take.
TAKEN_BY = {"by": {"incr"}, "ttl": {"incr", "touch"}}
# Parameters that exclude each other.
RIVALS = [(name, f"{name}_b64") for name in ("prefix", "after", "before")] + [
    ("If-Match", "If-None-Match"),
    ("epoch", "after_epoch"),
]

# Right refusals of requests that fit the description: a part of `METHOD path`, and a pattern for `code: detail`.
REFUSALS = [
    # They depend on what the cluster holds.
    ("/v1/kv", "^(precondition-failed|not-a-number|overflow|idempotency-key-reused|not-leader):"),
    ("/v1/batch", "^(precondition-failed|not-a-number|overflow|idempotency-key-reused|keys-apart):"),
    ("/v1/txn", "^(precondition-failed|not-a-number|overflow|idempotency-key-reused):"),
    ("/v1/admin/plan/apply", "^stale-plan:"),
    ("/v1/admin/recovery", "^stale-plan:|is not restarted empty"),
    ("/v1/admin/contents", "^not-leader:"),
    ("/v1/admin/scrub/repair", "no divergent replica is known"),
    ("/v1/admin/scrub/unreadable", "has no keys that are known to be unreadable"),
    ("GET /v1/kv", "`Range` selects no byte"),
    # The header must agree with the parameters.
    ("/v1/kv", "`KV-TTL` header"),
    # Tokens have a checksum.
    ("GET /v1/watch", "invalid resume token"),
    # Limits count bytes, after decoding; a schema counts characters.
    ("/v1/", r"^key-too-long:|(exceeds the limit of|has at most|must be at most|a key must be 1 to|the atomic batch is|the transaction is) \d+ bytes"),
    # A pattern does not bound a number in text, and the words for `ttl` depend on `op`.
    ("/v1/", "`ttl` must be a timestamp"),
    ("/v1/ring", r'wait: invalid duration "\d{16,}\w+"'),
]


@schemathesis.hook
def before_load_schema(context, raw_schema):
    inline_ranges(raw_schema)


def inline_ranges(part):
    """Rewrites conditional ranges as equivalent plain ranges, whose boundaries Schemathesis tests.

    `format` is only an annotation in JSON Schema, but Schemathesis would end the range of a u64 at 2^63 - 1.
    """
    if isinstance(part, dict):
        if "maximum" in part.get("then", {}):
            del part["if"], part["format"]
            part.update(part.pop("then"))
        part = list(part.values())
    if isinstance(part, list):
        for child in part:
            inline_ranges(child)


@schemathesis.hook
def filter_failure(context, failure, case, response):
    """Whether a failure counts."""
    if response.headers.get("content-type") != ["application/problem+json"]:
        return True
    if isinstance(failure, ServerError):
        # The request itself left too little time for an answer.
        timeout_ms = response.request.headers.get("KV-Timeout-Ms", "").strip()
        return not (response.status_code in (503, 504) and timeout_ms.isdigit() and int(timeout_ms) < 1000)
    if isinstance(failure, AcceptedNegativeData):
        # The contract's refusal of a long key.
        return response.status_code != 414
    if not isinstance(failure, RejectedPositiveData):
        return True
    if response.request.method == "HEAD":
        # `key-too-long` and `not-leader`, without a body that says so.
        return response.status_code not in (414, 421)
    problem = "{code}: {detail}".format(**response.json())
    return not any(call in case.operation.label and re.search(pattern, problem) for call, pattern in REFUSALS)


@schemathesis.hook
def before_call(context, case, kwargs):
    """Has valid requests keep the rules between parameters, and name what exists."""
    query, headers = case.query, case.headers
    is_valid = case.meta.generation.mode.is_positive
    if case.meta.phase.name == "coverage":
        isolate(case)
    if not is_valid:
        return
    if isinstance(case.body, dict):
        case.body = json.loads(json.dumps(case.body), parse_float=number)
        for fields in [case.body, *case.body.get("changes", [])]:
            name_existing(fields)
    for name in ("If-Match", "If-None-Match"):
        # Schemathesis takes an empty one for valid, against the pattern.
        if headers.get(name) == "":
            headers[name] = "*"
    make_consistent(query)
    name_existing(query)
    make_consistent(headers)
    # A stamp is valid only if it comes from the cluster's time.
    headers.pop("KV-Stamp", None)
    if "KV-Idempotency-Window" in headers:
        headers.setdefault("Idempotency-Key", case.id)
    if "wait" in query:
        # Nobody publishes a ring meanwhile: the poll has to find one that is there.
        query.pop("epoch", None)
        query["after_epoch"] = 0
    drop_needless_body(case)
    complete(case)


def isolate(case):
    """Leaves out the optional parameters that are not under test: together they are refused, whatever that one is."""
    if tested := case.meta.phase.data.parameter:
        for described, given in ((case.operation.query, case.query), (case.operation.headers, case.headers)):
            for parameter in described:
                if not parameter.is_required and parameter.name != tested:
                    given.pop(parameter.name, None)
        if tested in case.query or tested in case.headers:
            drop_needless_body(case)


def drop_needless_body(case):
    if case.query.get("op") in ("incr", "touch"):
        case.body = b""
    elif case.operation.label == "POST /v1/watch":
        case.body = ""


def number(text):
    """JSON Schema counts 5.0 as an integer; the nodes do not."""
    value = float(text)
    return int(value) if value.is_integer() else value


def complete(case):
    """Adds what single calls need."""
    label = case.operation.label
    if label in ("POST /v1/batch", "POST /v1/txn"):
        for op in case.body["ops"]:
            # It is stored as it is, and Schemathesis cannot read an answer whose type is nonsense.
            if op.get("content_type"):
                op["content_type"] = "text/plain"
    elif label == "PUT /v1/admin/contents":
        case.body = NO_RECORDS
    elif label == "POST /v1/admin/plan/apply":
        case.body = stage(case) or case.body
    elif label == "POST /v1/admin/migrations/order":
        # So that there is a plan to pause, cancel or roll back.
        if reviewed := stage(case):
            post(case, "/v1/admin/plan/apply", reviewed)
    elif label == "POST /v1/watch":
        case.query.pop("from", None)


def stage(case):
    """Stages a change of weight, and returns the body that applies it, if the cluster allows it now."""
    post(case, "/v1/admin/plan/clear", {})
    change = {"change": "reweight", "node": "n4", "weight": next(WEIGHTS)}
    preview = post(case, "/v1/admin/plan/stage", {"changes": [change]}).get("preview")
    return preview and {name: preview[name] for name in ("base_epoch", "digest")}


def post(case, path, body):
    return requests.post(case.operation.base_url.rstrip("/") + path, json=body, timeout=30).json()


def choose(fields):
    """Returns the same number for the same request, so that a seed can be repeated."""
    return zlib.crc32(ascii(fields).encode())


def make_consistent(fields):
    choice = choose(fields)
    if op := fields.get("op"):
        for name, ops in TAKEN_BY.items():
            if op not in ops:
                fields.pop(name, None)
        if op == "touch" and fields.get("ttl") is None:
            fields["ttl"] = "60"
    for rivals in RIVALS:
        if all(name in fields for name in rivals):
            del fields[rivals[choice % 2]]


def name_existing(fields):
    choice = choose(fields)
    # One in five names what does not exist.
    if choice % 5 == 0:
        return
    for place, name in enumerate(("node", "to", "old", "new")):
        if name in fields:
            fields[name] = NODES[(choice + place) % len(NODES)]
    for name in ("nodes", "gone"):
        if name in fields:
            fields[name] = NODES[: len(fields[name])]
    # Without it, the last plan is meant.
    fields.pop("plan", None)
    if "partition" in fields:
        fields["partition"] = choice % PARTITIONS
