"""Converts objects of the HTTP API into data classes."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

Record = TypeVar("Record", bound="DataclassInstance")


def parse(kind: type[Record], fields: Mapping[str, Any]) -> Record:
    """Returns the record with these fields. It ignores those that a later version of the API has added."""
    known = _names(kind)
    return kind(**{name: value for name, value in fields.items() if name in known})


@functools.cache
def _names(kind: Any) -> frozenset[str]:
    return frozenset(field.name for field in dataclasses.fields(kind))
