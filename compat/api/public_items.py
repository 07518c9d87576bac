"""Finds the paths by which a program can name the items in rustdoc's JSON output."""

from collections import defaultdict

from rustdoc import Json

Key = tuple[str, str]
"""An item's kind and the path of its definition. It identifies the item in every crate."""


def key_of(crate: Json, identifier: int) -> Key:
    summary = crate["paths"][str(identifier)]
    return summary["kind"], "::".join(summary["path"])


def is_hidden(item: Json) -> bool:
    return {"other": "#[doc(hidden)]"} in item["attrs"]


class PublicItems:
    """The public items of some crates, hidden ones included."""

    def __init__(self, crates: dict[str, Json]) -> None:
        self.definitions: dict[Key, tuple[Json, Json]] = {}
        """The crate and the description of each item that one of the crates defines."""
        self._found: dict[Key, set[tuple[bool, int, str]]] = defaultdict(set)
        self._modules = {
            key_of(crate, item["id"]): (crate, item)
            for crate in crates.values()
            for item in crate["index"].values()
            if "module" in item["inner"] and item["crate_id"] == 0 and str(item["id"]) in crate["paths"]
        }
        for name, crate in crates.items():
            self._visit(crate, crate["root"], name, hidden=False, parents=())
        self.paths = {key: [path for *_, path in sorted(found)] for key, found in self._found.items()}
        """The paths of each item. Documented and short paths come first."""

    def documented_paths(self, key: Key) -> list[str]:
        """Returns the paths that the documentation shows. A re-export of a hidden item is hidden too."""
        if key in self.definitions and is_hidden(self.definitions[key][1]):
            return []

        return [path for hidden, _, path in sorted(self._found[key]) if not hidden]

    def _visit(self, crate: Json, identifier: int, path: str, hidden: bool, parents: tuple[int, ...]) -> None:
        item = crate["index"].get(str(identifier))
        # Rustdoc lists the path of a derive macro under another identifier.
        is_derive = item and item["inner"].get("proc_macro", {}).get("kind") == "derive"
        key = ("proc_derive", path) if is_derive else key_of(crate, identifier)
        self._found[key].add((hidden, path.count("::"), path))
        if item and item["crate_id"] == 0:
            self.definitions[key] = crate, item
            if "module" in item["inner"]:
                self._visit_children(crate, item, path, hidden, parents)
        elif key in self._modules:
            # This is a module of another of the crates. Identifiers are unique only within a crate.
            self._visit_children(*self._modules[key], path, hidden, parents=())

    def _visit_children(self, crate: Json, module: Json, path: str, hidden: bool, parents: tuple[int, ...]) -> None:
        if module["id"] in parents:
            return
        parents += (module["id"],)
        for child in (crate["index"][str(identifier)] for identifier in module["inner"]["module"]["items"]):
            if child["visibility"] != "public":
                continue
            hides = hidden or is_hidden(child)
            use = child["inner"].get("use")
            if not use:
                self._visit(crate, child["id"], f"{path}::{child['name']}", hides, parents)
            elif not use["is_glob"]:
                self._visit(crate, use["id"], f"{path}::{use['name']}", hides, parents)
            elif "module" in (source := crate["index"].get(str(use["id"]), {"inner": {}}))["inner"]:
                self._visit_children(crate, source, path, hides, parents)
            else:
                raise ValueError(f"{path} re-exports {use['source']}::*; re-export these items by name")
