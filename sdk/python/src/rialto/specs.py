"""Builds the specification of a service, which apps, runs and frameworks share."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypedDict

if TYPE_CHECKING:
    from typing_extensions import Unpack

_SIZE = re.compile(r"\s*(\d+\.?\d*|\.\d+)\s*(?:([kmgt])i?b?|b)?\s*", re.IGNORECASE)
_CONSTRAINT = re.compile(r"\s*node\.(?:hostname|labels\.([^\s=!]+))\s*(==|!=)\s*(\S.*)")


class ServiceOptions(TypedDict, total=False):
    """The options of a container. `None` is the same as leaving an option out."""

    cpus: float | None
    """The cores to reserve, which are also the limit."""
    memory: str | int | None
    """The memory to reserve, which is also the limit: bytes, or a size such as `512m`."""
    resources: Mapping[str, int] | None
    """Other reservations, such as `{"gpu": 1}`."""
    environment: Mapping[str, str] | None
    ports: Sequence[int] | Mapping[int, int] | None
    """TCP ports of the container, or a map from those to the ports at which every machine publishes them."""
    constraints: Sequence[str] | None
    """Conditions such as `node.labels.disk == ssd` or `node.hostname != m1`."""
    api_role: Literal["viewer", "deployer", "admin"] | None
    """The role with which the task may call the API."""
    tier: Literal["ordinary", "spare"] | None
    """With `spare`, the task runs in CPU and memory that other tasks do not use, and is evicted when they need it."""
    spec: Mapping[str, Any] | None
    """Any other fields of a service in the HTTP API. They are merged into the result."""


def service(
    image: str, command: Sequence[str] = (), *, replicas: int = 1, **options: Unpack[ServiceOptions]
) -> dict[str, Any]:
    """Returns a service for `Cluster.deploy`, or a template for a framework's tasks, in the form of the HTTP API."""
    if unknown := options.keys() - ServiceOptions.__annotations__.keys():
        raise TypeError(f"unknown option {min(unknown)!r}; choose from {', '.join(ServiceOptions.__annotations__)}")
    limits = {}
    if (cpus := options.get("cpus")) is not None:
        if not cpus >= 0.01:
            raise ValueError(f"cpus must be at least 0.01, not {cpus}")
        limits["cpu_millis"] = round(cpus * 1000)
    if (memory := options.get("memory")) is not None:
        limits["memory_bytes"] = size(memory)
    if (tier := options.get("tier")) not in (None, "ordinary", "spare"):
        raise ValueError(f"invalid tier {tier!r}; use 'ordinary' or 'spare'")
    ports = options.get("ports") or {}
    published = ports if isinstance(ports, Mapping) else dict.fromkeys(ports)
    fields = {
        "image": image,
        "command": words(command),
        "replicas": replicas,
        "environment": dict(options.get("environment") or {}),
        "reservations": {**limits, **(options.get("resources") or {})},
        "limits": limits,
        "ports": [{"container": port, "host": host, "protocol": "tcp"} for port, host in published.items()],
        "constraints": [_constraint(text) for text in words(options.get("constraints") or ())],
        "api": options.get("api_role"),
        "container": {"network": {"task": {"tier": tier}}} if tier == "spare" else None,
    }
    return merge({key: value for key, value in fields.items() if value is not None}, options.get("spec") or {})


def is_spare(service: Mapping[str, Any]) -> bool:
    """Returns whether the tasks of a service or a template run in spare capacity."""
    for key in ("container", "network", "task"):
        service = service.get(key) or {}
    return service.get("tier") == "spare"


def size(value: str | int) -> int:
    """Returns the bytes in a size such as `512m`, `2Gi` or `1.5GiB`."""
    match = _SIZE.fullmatch(str(value))
    count = int(float(match[1]) * 1024 ** " kmgt".index((match[2] or " ").lower())) if match else 0
    if count <= 0:
        raise ValueError(f"invalid size {value!r}; use a value such as '512m', '2g' or '16GiB'")
    return count


def words(values: Sequence[str]) -> list[str]:
    """Returns a list of strings. It rejects a single string, which would become a list of letters."""
    if isinstance(values, str | bytes):
        raise TypeError(f"expected a list of strings, not the string {values!r}")
    return list(values)


def merge(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Returns `base` with `changes`. Nested mappings are merged, and other values are replaced."""
    merged = dict(base)
    for key, value in changes.items():
        is_nested = isinstance(value, Mapping) and isinstance(merged.get(key), Mapping)
        merged[key] = merge(merged[key], value) if is_nested else value
    return merged


def _constraint(text: str) -> dict[str, Any]:
    if not (match := _CONSTRAINT.fullmatch(text)):
        raise ValueError(f"invalid constraint {text!r}; use node.labels.NAME or node.hostname, == or !=, and a value")
    return {"label": match[1], "equal": match[2] == "==", "values": [value.strip() for value in match[3].split("|")]}
