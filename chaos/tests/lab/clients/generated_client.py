"""Uses the package `generated`, which the test lab_openapi generates from docs/openapi.json."""

import importlib
import os
import pkgutil

import generated
from generated import models
from generated.api.apps import delete_apps_app, get_apps_app, get_apps_app_wait, put_apps_app
from generated.api.monitoring import get_metrics
from generated.api.peer_and_cluster import get_ledger, get_status

for module in pkgutil.walk_packages(generated.__path__, "generated."):
    importlib.import_module(module.name)

PEER = os.environ["RIALTO_API"]
client = generated.AuthenticatedClient(PEER, os.environ["RIALTO_API_TOKEN"], raise_on_unexpected_status=True)

refusal = get_status.sync(client=generated.AuthenticatedClient(PEER, "wrong"))
assert refusal.code == "unauthorized", refusal
assert get_status.sync(client=client).machines_alive == 1

probe = {"http": {"port": 80, "path": "/"}}
spec = models.AppSpec(services=models.AppSpecServices())
spec.services["web"] = models.ServiceSpec(image="host", command=["sleep", "600"], replicas=2)
spec.services["idle"] = models.ServiceSpec(
    image="host", replicas=0, container=models.Container.from_dict({"health": {"test": probe}})
)
deployed = put_apps_app.sync("shop", client=client, body=models.DeployBody(change="1" * 32, spec=spec))
assert not isinstance(deployed, models.ErrorBody), deployed

tasks = get_apps_app_wait.sync("shop", client=client, until=models.Until.RUNNING).tasks
assert [(task.service, task.state) for task in tasks] == [("web", "running")] * 2, tasks
services = get_apps_app.sync("shop", client=client).spec.services
assert services["idle"].container.health.test.http == models.HealthTestHttp(port=80, path="/"), services

# Responses that are not JSON.
assert "rialto_" in get_metrics.sync(client=client)
assert b"shop" in get_ledger.sync(client=client).payload.read()

removed = delete_apps_app.sync("shop", client=client, change="2" * 32)
assert not isinstance(removed, models.ErrorBody), removed
missing = get_apps_app.sync("nosuch", client=client)
assert missing.code == "not_found", missing
