"""Writes the types, bounds and generics of rustdoc's JSON output as Rust source for another crate."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from public_items import Key, PublicItems, key_of
from rustdoc import Json

_KEYWORDS = {"as", "box", "final", "gen", "in", "loop", "match", "move", "override", "ref", "static", "type", "where"}
# Rustdoc gives the path of a definition, which often lies in a private module. The first match gives the public path.
_FOREIGN_PATHS = [
    (r"std::.*::(Option|String|Vec|Box|Clone|Copy|Default|Send|Sync|Sized|Unpin|Drop|Fn|FnMut|FnOnce|Future)", r"\1"),
    (r"std::.*::((?:Partial)?(?:Eq|Ord)|(?:Try)?(?:From|Into)|AsRef|(?:Into|From)?Iterator|Extend)", r"\1"),
    (r"std::result::Result", "Result"),
    (r"std::collections::(btree|hash)::(map|set)::(?!BTree|Hash)(\w+)", r"std::collections::\1_\2::\3"),
    (r"std::(sync::atomic|sync::mpsc|os::fd|os::unix::\w+|\w+)::(?:.*::)?(\w+)", r"std::\1::\2"),
    (r"(axum|bytes|rcgen|redb|rustls|schemars|serde_bytes|serde_json|tar)::(?:.*::)?(\w+)", r"\1::\2"),
    (r"hyper::(body|service)::(?:.*::)?(\w+)", r"hyper::\1::\2"),
    (r"hyper::(?:.*::)?(\w+)", r"hyper::\1"),
    (r"axum_core::(\w+)::(?:.*::)?(\w+)", r"axum::\1::\2"),
    (r"clap_builder::error::Error", "clap::error::Error"),
    (r"clap_builder::(?:.*::)?(\w+)", r"clap::\1"),
    (r"http::(?:.*::)?(\w+)", r"axum::http::\1"),
    (r"futures_core::(stream|future)::(\w+)", r"futures::\1::\2"),
    (r"http_body::Body", "hyper::body::Body"),
    (r"nix::.*", r"\g<0>"),
    (r"serde_core::(.*)", r"serde::\1"),
    (r"tokio::runtime::task::(?:.*::)?(\w+)", r"tokio::task::\1"),
    (r"tokio::(sync::(?:mpsc|oneshot|watch|broadcast)|\w+)::(?:.*::)?(\w+)", r"tokio::\1::\2"),
    (r"(tokio_util|toml)::(\w+)::(?:.*::)?(\w+)", r"\1::\2::\3"),
]


class Unnameable(Exception):
    """The source would need a path that the crate `rialto-compat` cannot use."""


def identifier(name: str) -> str:
    return f"r#{name}" if name in _KEYWORDS else name


def angled(parts: Iterable[str]) -> str:
    text = ", ".join(parts)
    return f"<{text}>" if text else ""


def variant(value: Any) -> tuple[str, Any]:
    """Returns the name and the content of a serialized Rust enum."""
    if isinstance(value, str):
        return value, None
    ((name, content),) = value.items()
    return name, content


@dataclass(frozen=True)
class Syntax:
    items: PublicItems
    crate: Json
    subject: Key
    """The item that is imported as `It`."""
    self_type: str = "Self"
    elided: str | None = None
    """The name for elided lifetimes."""

    def name(self, item: int) -> str:
        if str(item) not in self.crate["paths"]:
            raise Unnameable("a type inside a block")

        key = key_of(self.crate, item)
        if key == self.subject:
            return "It"
        if key in self.items.paths and key in self.items.definitions:
            return self.items.paths[key][0]

        # The type of a dependency keeps its own name, even if one of the crates re-exports it.
        path = re.sub(r"^(core|alloc)::", "std::", key[1])
        for pattern, public in _FOREIGN_PATHS:
            if match := re.fullmatch(pattern, path):
                return match.expand(public)
        if key in self.items.paths:
            return self.items.paths[key][0]
        raise Unnameable(path)

    def path(self, path: Json, constraints: Iterable[str] = ()) -> str:
        name = self.name(path["id"])
        kind, arguments = variant(path["args"] or {"angle_bracketed": {"args": [], "constraints": []}})
        if kind == "parenthesized":
            return name + self._call(arguments["inputs"], arguments["output"])
        parts = [*map(self._argument, arguments["args"]), *map(self._constraint, arguments["constraints"])]
        return name + angled([*parts, *constraints])

    def type(self, value: Json) -> str:
        kind, it = variant(value)
        match kind:
            case "resolved_path":
                return self.path(it)
            case "generic" | "primitive":
                return str({"Self": self.self_type, "never": "!"}.get(it, it))
            case "tuple":
                return f"({', '.join(map(self.type, it))}{',' * (len(it) == 1)})"
            case "slice":
                return f"[{self.type(it)}]"
            case "array":
                return f"[{self.type(it['type'])}; {it['len']}]"
            case "borrowed_ref":
                lifetime, target = self._lifetime(it["lifetime"]), self.type(it["type"])
                if variant(it["type"])[0] in ("dyn_trait", "impl_trait"):
                    target = f"({target})"
                return f"&{f'{lifetime} ' if lifetime else ''}{'mut ' * it['is_mutable']}{target}"
            case "raw_pointer":
                return f"*{'mut' if it['is_mutable'] else 'const'} {self.type(it['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(it)}"
            case "dyn_trait":
                traits = [self._binder(one["generic_params"]) + self.path(one["trait"]) for one in it["traits"]]
                return "dyn " + " + ".join(filter(None, [*traits, it["lifetime"] and self._lifetime(it["lifetime"])]))
            case "function_pointer":
                inputs = [parameter for _, parameter in it["sig"]["inputs"]]
                return f"{self._binder(it['generic_params'])}fn{self._call(inputs, it['sig']['output'])}"
            case "qualified_path":
                owner = self.type(it["self_type"])
                is_explicit = it["trait"] and it["trait"]["path"]
                if is_explicit or (it["trait"] and owner != "Self" and it["self_type"] == {"generic": "Self"}):
                    owner = f"<{owner} as {self.path(it['trait'])}>"
                return f"{owner}::{it['name']}"
        raise ValueError(f"the generator does not support the type {value}")

    def type_or_blank(self, value: Json) -> str:
        try:
            return self.type(value)
        except Unnameable:
            return "_"

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(map(self._bound, bounds))

    def parameters(self, *generics: Json) -> list[str]:
        """Declares the parameters of several lists of generics, without their defaults."""
        declared = []
        for name, kind, it in _parameters(generics):
            if kind == "const":
                declared.append(f"const {name}: {self.type(it['type'])}")
            else:
                bounds = " + ".join(it["outlives"]) if kind == "lifetime" else self.bounds(it["bounds"])
                declared.append(f"{name}: {bounds}" if bounds else name)
        return declared

    def where(self, *generics: Json, more: Iterable[str] = ()) -> str:
        predicates = list(more)
        for kind, it in (variant(predicate) for one in generics for predicate in one["where_predicates"]):
            if kind == "lifetime_predicate":
                predicates.append(f"{it['lifetime']}: {' + '.join(it['outlives'])}")
            else:
                binder = self._binder(it["generic_params"])
                predicates.append(f"{binder}{self.type(it['type'])}: {self.bounds(it['bounds'])}")
        return f" where {', '.join(predicates)}" if predicates else ""

    def _lifetime(self, name: str | None) -> str | None:
        return self.elided or name if name in (None, "'_") else name

    def _binder(self, parameters: list[Json]) -> str:
        return f"for{angled(parameter['name'] for parameter in parameters)} " if parameters else ""

    def _call(self, inputs: list[Json], output: Json | None) -> str:
        inner = replace(self, elided=None)
        return f"({', '.join(map(inner.type, inputs))})" + (f" -> {inner.type(output)}" if output else "")

    def _argument(self, argument: Json) -> str:
        kind, it = variant(argument)
        return self.type(it) if kind == "type" else str(self._lifetime(it) if kind == "lifetime" else it["expr"])

    def _constraint(self, constraint: Json) -> str:
        kind, it = variant(constraint["binding"])
        return str(constraint["name"]) + (
            f" = {self.type(it['type'])}" if kind == "equality" else f": {self.bounds(it)}"
        )

    def _bound(self, bound: Json) -> str:
        kind, it = variant(bound)
        if kind == "outlives":
            return str(self._lifetime(it))
        if kind == "use":
            return f"use<{', '.join(str(self._lifetime(variant(captured)[1])) for captured in it)}>"
        relaxed = "?" if it["modifier"] == "maybe" else ""
        return self._binder(it["generic_params"]) + relaxed + self.path(it["trait"])


def arguments(generics: Json, lifetimes: bool = True) -> list[str]:
    """Returns the names of the parameters."""
    return [name for name, kind, _ in _parameters([generics]) if lifetimes or kind != "lifetime"]


def _parameters(generics: Iterable[Json]) -> list[tuple[str, str, Json]]:
    """Returns the parameters that the source declares, lifetimes first. `impl Trait` arguments are not among them."""
    found = [(parameter["name"], *variant(parameter["kind"])) for one in generics for parameter in one["params"]]
    return sorted((it for it in found if not it[2].get("is_synthetic")), key=lambda it: it[1] != "lifetime")
