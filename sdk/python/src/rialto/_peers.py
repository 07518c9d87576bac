"""Selects the peers to connect to, in the same order as the CLI, and keeps a context's list of peers current."""

from __future__ import annotations

import base64
import json
import os
import queue
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from ._connection import BROKEN, Address, Connection, Trust
from .errors import ConfigError

_CONNECT_STRING = "rialto-connect1."
_SYSTEM_SOCKET = "/run/rialto/rialto.sock"
_ADDRESSES_MAX = 8
# How long the peers have to report their root, and how long the others have after one has confirmed the known root.
_SURVEY_SECONDS = 4.0
_SURVEY_GRACE_SECONDS = 0.25
_SURVEY_BYTES_MAX = 1 << 20


class Peers:
    """A fixed list of addresses, and the token for them."""

    def __init__(self, addresses: Sequence[Address], token: str | None) -> None:
        self.addresses = list(addresses)
        self.token = token.strip() if token else None
        if self.token and not all("!" <= letter <= "~" for letter in self.token):
            raise ConfigError("the token contains spaces or special characters")

    def refresh(self, older_than: float) -> None:
        """Updates the addresses if they can change and were last updated more than `older_than` seconds ago."""


class Context(Peers):
    """The peers of a context. They follow the cluster's machines and its root."""

    def __init__(self, fields: dict[str, Any], token: str | None) -> None:
        self._fixed: list[str] = fields.get("addresses") or []
        self._trust = Trust(fields.get("root"), fields.get("server_name"))
        self._refreshed = float("-inf")
        self._refreshing = threading.Lock()
        super().__init__(self._parse(fields.get("peers") or [], self._trust), token or fields.get("token"))
        if not self.addresses:
            raise ConfigError("the context has no address")

    def refresh(self, older_than: float) -> None:
        # Only a context with the cluster's own root has a server name.
        if self._trust.server_name is None or not self._refreshing.acquire(blocking=False):
            return
        try:
            if time.monotonic() - self._refreshed > older_than:
                self._adopt(self._survey())
                self._refreshed = time.monotonic()
        finally:
            self._refreshing.release()

    def _parse(self, peers: list[str], trust: Trust) -> list[Address]:
        return list(dict.fromkeys(Address.parse(text, trust) for text in self._fixed + peers[:_ADDRESSES_MAX]))

    def _survey(self) -> dict[Address, tuple[Trust, list[Address]]]:
        """Asks every address for the root and the peers, without the token. A new root waits for all responses."""
        responses: queue.SimpleQueue[tuple[Address, tuple[Trust, list[Address]] | None]] = queue.SimpleQueue()
        for address in self.addresses:
            threading.Thread(target=lambda at: responses.put((at, self._ask(at))), args=[address], daemon=True).start()
        reports = {}
        deadline = end = time.monotonic() + _SURVEY_SECONDS
        for _ in self.addresses:
            try:
                address, report = responses.get(timeout=max(0, deadline - time.monotonic()))
            except queue.Empty:
                break
            if report:
                reports[address] = report
                is_unchanged = all(trust == self._trust for trust, _ in reports.values())
                deadline = min(deadline, time.monotonic() + _SURVEY_GRACE_SECONDS) if is_unchanged else end
        return reports

    def _ask(self, address: Address) -> tuple[Trust, list[Address]] | None:
        try:
            with closing(Connection(address)) as connection:
                connection.request("GET", "/v1/tls")
                info = json.loads(connection.getresponse().read(_SURVEY_BYTES_MAX))
            if not (info["root"] and info["server_name"]):
                return None
            trust = Trust(info["root"], info["server_name"])
            addresses = self._parse(info["addresses"], trust)
        except (*BROKEN, ValueError, KeyError, TypeError, ConfigError):
            return None
        return (trust, addresses) if addresses else None

    def _adopt(self, reports: dict[Address, tuple[Trust, list[Address]]]) -> None:
        """A new root wins over the known one, because a removed machine may not know of its removal.

        Among several new roots, the one from the most addresses wins. A tie changes nothing.
        """
        new = Counter(trust for trust, _ in reports.values() if trust != self._trust).most_common(2)
        if not reports or (len(new) == 2 and new[0][1] == new[1][1]):
            return
        trust = new[0][0] if new else self._trust
        agreeing = {(at.host, at.port): addresses for at, (root, addresses) in reports.items() if root == trust}
        known = {(at.host, at.port): index for index, at in enumerate(self.addresses)}

        def rank(at: Address) -> tuple[bool, int]:
            return (at.host, at.port) not in agreeing, known.get((at.host, at.port), len(known))

        # A peer that has just started may know fewer addresses than the others.
        most = max(agreeing.values(), key=len)
        self._trust, self.addresses = trust, sorted(most, key=rank)


def select(
    address: str | Sequence[str] | None, context: str | None, token: str | None, ca_cert: str | Path | None
) -> Peers:
    """Returns the peers that the arguments name, or else those of the environment."""
    if address is not None and context is not None:
        raise ConfigError("give either an address or a context, not both")
    token = token or _variable("RIALTO_API_TOKEN")
    if address is None:
        address = _variable("RIALTO_API")
        socket = _variable("RIALTO_SOCKET")
        context = context or _variable("RIALTO_CONTEXT") or (None if address or socket else _contexts().get("current"))
        if context and context != "default":
            return Context(_context_fields(context), token)
        if address is None:
            return Peers([Address(path) for path in ([socket] if socket else _local_sockets())], token)
    texts = [text.strip() for text in (address.split(",") if isinstance(address, str) else address) if text.strip()]
    if not texts:
        raise ConfigError("the list of peer addresses is empty")
    if any(text.startswith(_CONNECT_STRING) for text in texts):
        raise ConfigError("pass a connect string as `context`, not as an address")
    trust = None
    # If one address has TLS, all must: a failover would otherwise send the token in the clear.
    if any(text.startswith("https://") for text in texts):
        path = ca_cert or _variable("RIALTO_CA_CERT")
        try:
            trust = Trust(Path(path).read_text("ascii", "ignore") if path else None)
        except OSError as error:
            raise ConfigError(f"cannot read the trust root: {error}") from None
    return Peers([Address.parse(text, trust) for text in texts], token)


def _variable(name: str) -> str | None:
    return os.environ.get(name) or None


def _local_sockets() -> list[str]:
    own = _variable("XDG_RUNTIME_DIR") or _variable("XDG_DATA_HOME") or os.path.expanduser("~/.local/share")
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0
    return [_SYSTEM_SOCKET] if is_root else [f"{own}/rialto/rialto.sock", _SYSTEM_SOCKET]


def _contexts() -> dict[str, Any]:
    path = Path(_variable("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "rialto/contexts.json")
    try:
        stored = json.loads(path.read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from None
    if not isinstance(stored, dict) or stored.get("version") != 1 or not isinstance(stored.get("contexts"), dict):
        raise ConfigError(f"{path} is not a context file of version 1")
    return stored


def _context_fields(context: str) -> dict[str, Any]:
    """Returns the fields of a stored context or a connect string. No error quotes a connect string."""
    context = context.strip()
    if context.startswith(_CONNECT_STRING):
        try:
            fields = json.loads(base64.urlsafe_b64decode(context.removeprefix(_CONNECT_STRING) + "=="))
        except ValueError:
            raise ConfigError("the connect string is truncated or corrupt") from None
    elif (fields := _contexts().get("contexts", {}).get(context)) is None:
        raise ConfigError(f"there is no context {context[:63]!r}; `rialto context ls` lists them")
    if not isinstance(fields, dict) or not isinstance(fields.get("token"), str):
        raise ConfigError("the context is corrupt; add it again with `rialto context create --replace`")
    return fields
