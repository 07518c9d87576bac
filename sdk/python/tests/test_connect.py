"""The ways to connect, and their errors."""

import ssl

import pytest

import rialto
from rialto._connection import Address, Trust
from rialto._peers import Context


def user(cluster):
    return cluster.request("GET", "/v1/whoami")["user"]


def test_settings_are_used_in_the_order_of_the_cli(lab, monkeypatch, tmp_path):
    lab.cli("context", "add", "prod", lab.connect_string)
    lab.cli("context", "use", "prod")
    monkeypatch.delenv("RIALTO_SOCKET")
    assert user(rialto.connect()) == "ada"
    monkeypatch.setenv("RIALTO_SOCKET", lab.socket("m2"))
    assert user(rialto.connect()) == "root"
    assert user(rialto.connect(context="prod")) == "ada"

    (tmp_path / "root.pem").write_text(lab.cli("context", "root"))
    monkeypatch.setenv("RIALTO_API_TOKEN", lab.cli("token", "create", "--user", "bob", "--role", "viewer"))
    monkeypatch.setenv("RIALTO_API", lab.url("m1").replace("7443", "1") + "," + lab.url("m1"))
    with pytest.raises(rialto.Unavailable, match="certificate"):
        rialto.connect(timeout=0)
    viewer = rialto.connect(ca_cert=tmp_path / "root.pem")
    assert user(viewer) == "bob"
    with pytest.raises(rialto.Denied):
        viewer.run("host", ["true"])
    with pytest.raises(rialto.Denied):
        rialto.connect(context="prod", token="wrong")


def test_a_namespace_confines_the_calls(lab, cluster):
    lab.cli("namespace", "create", "team", "--allow", "image=host")
    team = rialto.connect(lab.socket("m1"), namespace="team")
    app = team.deploy("private", {"none": rialto.service("host", ["true"], replicas=0)})
    assert team.apps() == ["private"]
    assert "private" not in cluster.apps()
    app.remove()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"address": "m1:7401"}, "not a peer address"),
        ({"address": "http://127.0.0.1:x"}, "not a peer address"),
        ({"address": ["https://127.0.0.1:1", "http://127.0.0.1:1"]}, "expected https://"),
        ({"address": "ssh://root@m1"}, "only the CLI"),
        ({"address": []}, "empty"),
        ({"address": "rialto-connect1.secret"}, "as `context`"),
        ({"context": "rialto-connect1.secret"}, "truncated or corrupt"),
        ({"context": "absent"}, "no context 'absent'"),
        ({"token": "sec ret"}, "special characters"),
    ],
)
def test_bad_settings_are_explained_without_secrets(arguments, message):
    with pytest.raises(rialto.ConfigError, match=message) as raised:
        rialto.connect(**arguments)
    assert "secret" not in str(raised.value)


def test_an_absent_peer_is_named():
    with pytest.raises(rialto.Unavailable, match=r"absent\.sock: No such file"):
        rialto.connect(timeout=0.1)


@pytest.mark.parametrize(
    ("reported", "adopted"),
    [(["old", "old"], "old"), (["old", "old", "new"], "new"), (["other", "new", "new"], "new"), (["a", "b"], "old")],
)
def test_a_context_adopts_the_new_root_that_most_peers_report(reported, adopted, monkeypatch):
    monkeypatch.setattr(ssl.SSLContext, "load_verify_locations", lambda *_, **__: None)
    context = Context({"peers": ["https://old:1"], "root": "old", "server_name": "name", "token": "t"}, None)
    trusts = [Trust(root, "name") for root in reported]
    context._adopt({Address("a", port): (trust, [Address(trust.root, 1, trust)]) for port, trust in enumerate(trusts)})
    assert [(address.host, address.trust.root) for address in context.addresses] == [(adopted, adopted)]
