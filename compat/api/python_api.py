"""Describes the public names of a Python package, and finds the changes that break programs."""

import ast
import importlib
import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any, is_typeddict

Json = dict[str, Any]

_POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
_KEYWORD = ("POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY")
_VARIADIC = ("VAR_POSITIONAL", "VAR_KEYWORD")
_PROTOCOL = re.compile(r"__(init|call|a?enter|a?exit|a?iter|a?next|await|len|bool|contains|[gs]etitem|eq|hash)__")


def describe(package: str) -> dict[str, Json]:
    """Returns a description of each public module, function, class and member, by its full name."""
    root = importlib.import_module(package)
    names = [package, *(module.name for module in pkgutil.walk_packages(root.__path__, f"{package}."))]
    api: dict[str, Json] = {}
    for module in (importlib.import_module(name) for name in names if "._" not in name):
        api[module.__name__] = {"kind": "module"}
        for name in _exports(module):
            path, value = f"{module.__name__}.{name}", getattr(module, name)
            if inspect.isclass(value):
                api[path] = {"kind": "class", "bases": _bases(value, package)}
                api |= {f"{path}.{member}": facts for member, facts in _members(value, package)}
            elif not inspect.isfunction(value):
                api[path] = {"kind": "attribute"}
            elif not _needs_private_class(value):
                api[path] = _function(value)
    return api


def breaks(released: dict[str, Json], current: dict[str, Json]) -> Iterator[str]:
    """Yields each difference that can stop a program which works with the release."""
    for path, old in released.items():
        if path not in current:
            yield f"{path} was removed"
        else:
            yield from (f"{path}: {change}" for change in _changes(old, current[path]))
    for path, new in current.items():
        if path not in released and new.get("required") and path.rpartition(".")[0] in released:
            yield f"{path} is new and required"


def _exports(module: ModuleType) -> list[str]:
    """Returns `__all__`, or else the public names that the module does not import."""
    if hasattr(module, "__all__"):
        return list(module.__all__)
    defined = re.findall(r"^(?:class |def |async def |(?=\w+ *[:=]))([A-Za-z]\w*)", inspect.getsource(module), re.M)
    return [name for name in dict.fromkeys(defined) if hasattr(module, name)]


def _package(kind: type) -> str:
    return kind.__module__.partition(".")[0]


def _bases(kind: type, package: str) -> list[str]:
    """Names the public base classes without their modules, which can change. A dependency's own bases are left out."""
    stable = {package, *sys.stdlib_module_names}
    bases = (base for base in kind.__mro__[1:-1] if base in kind.__bases__ or _package(base) in stable)
    return [f"{_package(base)}.{base.__name__}" for base in bases if not base.__name__.startswith("_")]


def _members(kind: Any, package: str) -> Iterator[tuple[str, Json]]:
    """Yields the members that classes of the package define. An override follows the inherited member."""
    if is_typeddict(kind):
        for name, annotation in kind.__annotations__.items():
            text = _text(annotation)
            required = text.startswith("Required[") or (name in kind.__required_keys__ and "NotRequired[" not in text)
            yield name, {"kind": "key", "accepts": text, "required": required}
        return
    for owner in reversed([base for base in kind.__mro__ if _package(base) == package]):
        for name in _assigned(owner):
            yield name, {"kind": "attribute", "writable": True}
        for name, value in vars(owner).items():
            if value is not None and (not name.startswith("_") or _PROTOCOL.fullmatch(name)):
                yield from _member(owner, name, value)
        frozen = getattr(getattr(owner, "__dataclass_params__", None), "frozen", False)
        for name, annotation in inspect.get_annotations(owner).items():
            if not name.startswith("_"):
                yield name, {"kind": "attribute", "returns": _text(annotation), "writable": not frozen}


def _assigned(kind: type) -> list[str]:
    """Returns the public attributes that the methods of a class assign."""
    nodes = ast.walk(ast.parse(inspect.getsource(kind)))
    stores = (node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store))
    return [node.attr for node in stores if ast.unparse(node.value) == "self" and not node.attr.startswith("_")]


def _member(owner: type, name: str, value: object) -> Iterator[tuple[str, Json]]:
    if isinstance(value, property):
        returns = _function(value.fget)["returns"]
        yield name, {"kind": "attribute", "returns": returns, "writable": value.fset is not None}
    elif isinstance(value, classmethod | staticmethod):
        if not _needs_private_class(value.__func__):
            yield name, _function(getattr(owner, name))
    elif not inspect.isfunction(value):
        yield name, {"kind": "attribute"}
    elif not _needs_private_class(value):
        method = _function(value)
        yield name, method | {"kind": f"{method['kind']} of instances", "parameters": method["parameters"][1:]}


def _needs_private_class(function: Any) -> bool:
    """Programs cannot call a function that takes an instance of a private class."""
    parameters = inspect.signature(function).parameters.values()
    kinds = (function.__globals__.get(_text(parameter.annotation)) for parameter in parameters)
    return any(inspect.isclass(kind) and "._" in f"{kind.__module__}.{kind.__name__}" for kind in kinds)


def _function(function: Any) -> Json:
    signature = inspect.signature(function)
    return {
        "kind": "coroutine function" if inspect.iscoroutinefunction(function) else "function",
        "parameters": [
            {
                "name": parameter.name,
                "kind": parameter.kind.name,
                "accepts": _text(parameter.annotation),
                "default": None if parameter.default is parameter.empty else _default(parameter.default),
            }
            for parameter in signature.parameters.values()
        ],
        "returns": _text(signature.return_annotation),
    }


def _default(value: object) -> str:
    return re.sub(r" at 0x\w+", "", repr(value))


def _text(annotation: Any) -> str:
    if annotation is inspect.Parameter.empty:
        return ""
    text = getattr(annotation, "__forward_arg__", annotation)
    return text.strip("'") if isinstance(text, str) else inspect.formatannotation(text)


def _alternatives(annotation: str) -> set[str]:
    """Splits a union into its members. A `Literal` is the union of its values."""

    def split(node: ast.expr) -> set[str]:
        match node:
            case ast.Subscript(value=ast.Name(id="Literal"), slice=ast.Tuple(elts=values)):
                return {f"Literal[{ast.unparse(value)}]" for value in values}
        return split(node.left) | split(node.right) if isinstance(node, ast.BinOp) else {ast.unparse(node)}

    return split(ast.parse(annotation, mode="eval").body) if annotation else set()


def _changes(old: Json, new: Json) -> Iterator[str]:
    if old["kind"] != new["kind"]:
        yield f"changed from {old['kind']} to {new['kind']}"
        return
    yield from (f"no longer derives from {base}" for base in old.get("bases", ()) if base not in new["bases"])
    if old.get("writable") and not new.get("writable"):
        yield "is now read-only"
    if new.get("required") and not old["required"]:
        yield "is now required"
    if old.get("accepts") and not _alternatives(old["accepts"]) <= _alternatives(new["accepts"]):
        yield f"accepts {new['accepts']} instead of {old['accepts']}"
    if old.get("returns", "") not in ("", "None"):
        returns = new.get("returns", "")
        if not returns or not _alternatives(returns) <= _alternatives(old["returns"]):
            yield f"gives {returns or 'an unknown type'} instead of {old['returns']}"
    if "parameters" in old:
        yield from _parameter_changes(old["parameters"], new["parameters"])


def _parameter_changes(old: list[Json], new: list[Json]) -> Iterator[str]:
    unmatched = list(new)
    for position, before in enumerate(old):
        name, kind = before["name"], before["kind"]
        if kind in _POSITIONAL:
            candidates = [after for after in new[position : position + 1] if after["kind"] in _POSITIONAL]
        elif kind == "VAR_POSITIONAL":
            candidates = [after for after in new[position : position + 1] if after["kind"] == kind]
        else:
            candidates = [after for after in new if (after["kind"] == "VAR_KEYWORD") == (kind == "VAR_KEYWORD")]
        if kind in _KEYWORD:
            candidates = [after for after in candidates if after["name"] == name and after["kind"] in _KEYWORD]
        if not candidates:
            yield f"parameter {name} was removed, renamed or moved"
            continue
        after = candidates[0]
        unmatched = [other for other in unmatched if other is not after]
        if before["default"] not in (None, after["default"]):
            yield f"parameter {name} lost its default {before['default']}"
        if not _alternatives(before["accepts"]) <= _alternatives(after["accepts"]):
            yield f"parameter {name} accepts {after['accepts']} instead of {before['accepts']}"
    for after in unmatched:
        if after["default"] is None and after["kind"] not in _VARIADIC:
            yield f"parameter {after['name']} is new and required"
