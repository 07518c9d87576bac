"""Directs half of the generated requests at objects that exist, and keeps all requests from waiting."""

import os
import zlib

import requests
import schemathesis

PEER = os.environ["RIALTO_API"]
HEADERS = {"Authorization": "Bearer " + os.environ["RIALTO_API_TOKEN"]}
SERVICE = {"image": "host", "command": ["sleep", "600"], "replicas": 1}


def call(method, path, body=None):
    response = requests.request(method, PEER + path, json=body, headers=HEADERS, timeout=60)
    response.raise_for_status()
    return response.json()


def create_objects():
    """Returns the name of an existing object, by the start of the paths that take it."""
    call("PUT", "/v1/apps/shop", {"change": "0" * 32, "spec": {"services": {"web": SERVICE}}})
    call("GET", "/v1/apps/shop/wait?until=running")
    call("POST", "/v1/namespaces", {"name": "team"})
    call("POST", "/v1/volumes", {"name": "data"})
    call("PUT", "/v1/secrets/key", {"value": "aGk="})
    return {
        "/v1/apps/": "shop",
        "/v1/changes/": "0" * 32,
        "/v1/explain/": "shop",
        "/v1/logs/": "shop",
        "/v1/tasks/": "shop.web.1",
        "/v1/namespaces/": "team",
        "/v1/volumes/": "data",
        "/v1/secrets/": "key",
        "/v1/frameworks/": "batch",
        "/v1/locks/queues/": "leader",
        "/v1/locks/sessions/": call("POST", "/v1/locks/sessions", {"ttl_seconds": 600})["session"],
    }


NAMES = create_objects()
FIELDS = {
    "action": "pause",
    "app": "once",
    "image": "host",
    "name": "fresh",
    "service": "web",
    "session": NAMES["/v1/locks/sessions/"],
    "user": "ada",
    "value": "aGk=",
}


def replace_fields(fields):
    fields.update({name: value for name, value in FIELDS.items() if name in fields})
    return fields


def make_plausible(case):
    """Replaces the values that would otherwise end the request at its first check."""
    case.query.pop("namespace", None)
    for start, name in NAMES.items():
        if case.path.startswith(start):
            case.path_parameters = dict.fromkeys(case.path_parameters, name)
    body = replace_fields(case.body if isinstance(case.body, dict) else {})
    replace_fields(body.get("template") or {})
    if case.path.startswith("/v1/frameworks/"):
        epoch = call("PUT", "/v1/frameworks/batch", {"failover_seconds": 600})["epoch"]
        for fields in (body, case.query):
            if "epoch" in fields:
                fields["epoch"] = epoch
    if "spec" in body:
        services = enumerate(body["spec"].get("services", {}).values())
        body["spec"]["services"] = {f"s{index}": replace_fields(service) for index, service in services}


@schemathesis.hook
def before_call(context, case, kwargs):
    case.query = case.query if isinstance(case.query, dict) else {}
    is_selected = zlib.crc32(ascii((case.path_parameters, case.query, case.body)).encode()) % 2 == 0
    if is_selected and case.meta.generation.mode.is_positive:
        make_plausible(case)
    case.query.pop("follow", None)
    of_apps = ("/v1/apps/{app}/result", "/v1/apps/{app}/runs", "/v1/apps/{app}/wait")
    if case.path in (*of_apps, "/v1/changes/{change}", "/v1/tasks/{task}"):
        case.query["timeout_ms"] = 1
    if "session" in (case.body if isinstance(case.body, dict) else ()):
        case.body["wait_ms"] = 0
