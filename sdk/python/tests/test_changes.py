"""How waits use the results of changes. A scripted peer stands in for the cluster."""

import pytest

import rialto
from rialto._transport import Transport


class ScriptedPeer(Transport):
    """Its app always runs. It answers the requests for a result in turn, and lacks those routes without any."""

    def __init__(self, *results, changed=True):
        super().__init__(None, None, 1)
        self.changed = changed
        self.results = list(results)
        self.web = {"image": "web:1", "replicas": 2}

    def call(self, request):
        if request.method != "GET":
            return {"changed": self.changed}
        if request.path == "/v1/apps/shop":
            return {"spec": {"services": {"web": dict(self.web)}}}
        if not request.path.startswith("/v1/changes/") and not request.path.endswith("/result"):
            return {"tasks": []}
        if not self.results:
            raise rialto.NotFound("not_found", "no such route", "path")
        return {"app": "shop", "kind": "deploy", **self.results.pop(0)}


def deploy(*results, changed=True):
    return rialto.Cluster(ScriptedPeer(*results, changed=changed)).deploy("shop", {})


@pytest.mark.parametrize("state", ["failed", "rolled_back", "superseded", "cancelled", "of_a_later_version"])
def test_running_tasks_do_not_hide_the_result(state):
    app = deploy({"state": "open"}, {"state": state, "reason": "it crashed"})
    with pytest.raises(rialto.ChangeFailed, match="it crashed") as raised:
        app.wait()
    assert raised.value.result.state == state


def test_a_wait_for_one_service_notices_its_rollback():
    app = deploy({"state": "succeeded"}, {"state": "rolled_back", "service": "web"})
    with pytest.raises(rialto.ChangeFailed):
        app.wait(service="web")


def test_a_repeated_request_keeps_the_change_of_its_first_attempt():
    app = deploy({"state": "open"}, {"state": "rolled_back"}, changed=False)
    assert app.change is not None
    with pytest.raises(rialto.ChangeFailed):
        app.wait()
    assert deploy(changed=False).change is None


@pytest.mark.parametrize(
    ("replicas", "later", "is_replaced"),
    [
        (2, {}, False),
        (2, {"restarts": 1}, False),
        (2, {"replicas": 0}, True),
        (2, {"image": "web:2"}, True),
        (3, {}, True),
    ],
)
def test_a_call_that_changed_nothing_does_not_succeed_with_a_later_definition(replicas, later, is_replaced):
    peer = ScriptedPeer(changed=False)
    app = rialto.Cluster(peer).app("shop")
    app.scale(replicas)
    peer.web.update(later)
    peer.results.append({"state": "succeeded"})
    if is_replaced:
        with pytest.raises(rialto.ChangeFailed, match="superseded"):
            app.wait()
    else:
        assert app.wait() == []


@pytest.mark.parametrize(("later", "is_replaced"), [({"applied": {"changed_at": 1}}, False), ({"max": {}}, True)])
def test_a_measured_size_does_not_replace_a_call_that_changed_nothing(later, is_replaced):
    peer = ScriptedPeer(changed=False)
    peer.web["metadata"] = {"options": {"resources": {"mode": "auto"}}}
    app = rialto.Cluster(peer).app("shop")
    app.scale(2)
    peer.web["metadata"] = {"options": {"resources": {"mode": "auto", **later}}}
    peer.results.append({"state": "succeeded"})
    if is_replaced:
        with pytest.raises(rialto.ChangeFailed, match="superseded"):
            app.wait()
    else:
        assert app.wait() == []


def test_a_failed_job_has_finished():
    assert deploy({"state": "failed"}).wait("finished") == []


def test_a_wait_for_success_takes_the_result_of_the_run_from_the_peer():
    class CancelledJob(ScriptedPeer):
        def call(self, request):
            if request.query.get("until") == "succeeded":
                raise rialto.Conflict("conflict", "the run shop.job has not succeeded (cancelled)")
            return super().call(request)

    app = rialto.Cluster(CancelledJob()).app("shop")
    assert app.wait("finished") == []
    with pytest.raises(rialto.Conflict, match="cancelled"):
        app.wait("succeeded")


def test_an_older_peer_is_asked_only_for_its_tasks():
    assert deploy().wait() == []


def test_a_change_stops_waiting_when_it_needs_a_user():
    assert deploy({"state": "open", "awaits_promotion": ["web"]}).change.wait().awaits_promotion == ["web"]
    with pytest.raises(rialto.ChangeFailed, match="paused"):
        deploy({"state": "open", "paused": ["web"]}).change.wait()
