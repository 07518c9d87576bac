"""Gives a task disk space for its temporary files."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from . import specs

_PATH = "/tmp"


def on_disk(template: Mapping[str, Any]) -> dict[str, Any]:
    """Adds an anonymous volume at `/tmp` for the image `host`, whose files otherwise count as the task's memory."""
    container = template.get("container") or {}
    mounts = container.get("mounts") or {}

    lists = [container.get("tmpfs"), *(mounts.get(kind) for kind in ("volumes", "binds", "filesystems", "shipped"))]
    is_mounted = any(mount.get("path", "").rstrip("/") == _PATH for listed in lists for mount in listed or [])
    if template.get("image") != "host" or is_mounted:
        return dict(template)

    volumes = [*(mounts.get("volumes") or []), {"path": _PATH}]
    return specs.merge(template, {"container": {"mounts": {"volumes": volumes}}})
