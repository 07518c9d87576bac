"""Runs provider.py as a process against a moto server, in a network namespace that has only loopback. It needs root.

A proxy between the two records the calls, and injects the faults that moto does not model.
"""

import base64
import ctypes
import http.client
import json
import os
import socket
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlencode
from xml.sax.saxutils import escape

import boto3
import pytest

PROVIDER = Path(__file__).with_name("provider.py")
CLONE_NEWNET = 0x40000000
MOTO_PORT = 5000
WAIT_SECONDS_MAX = 120
REGION = "eu-west-1"
CLUSTER = "5f3a0c9e41d27b86a0c3e5f7192b4d68"
MACHINE = "workers-9c41e07a"
OWNER = {"rialto:cluster": CLUSTER, "rialto:pool": "workers"}
INVITATION = "rialto1.fake-invitation"
KEY = {"AccessKeyId": "fake-key-id", "SecretAccessKey": "fake-secret-key"}
SHAPE = {"resources": {"cpu_millis": 4000, "memory_bytes": 1 << 34}, "labels": {}, "allows": []}
NO_INSTANCES = 200, b"<DescribeInstancesResponse><reservationSet/></DescribeInstancesResponse>"


def post(path, body=b"", headers=None):
    connection = http.client.HTTPConnection("127.0.0.1", MOTO_PORT, timeout=WAIT_SECONDS_MAX)
    try:
        connection.request("POST", path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def refusal(status, code, message="refused"):
    error = f"<Error><Code>{code}</Code><Message>{escape(message)}</Message></Error>"
    return status, f"<Response><Errors>{error}</Errors></Response>".encode()


@pytest.fixture(scope="session")
def moto():
    # The threads and processes that start from here on inherit the namespace.
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        pytest.exit(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}; run as root", 1)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    links = json.loads(subprocess.check_output(["ip", "-json", "link", "show", "up"]))
    assert [link["ifname"] for link in links if link] == ["lo"]
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith(("AWS_", "MOTO_")) or name.lower().endswith("_proxy"):
                patch.delenv(name)
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        # Loading them takes seconds after each reset.
        patch.setenv("MOTO_EC2_LOAD_DEFAULT_AMIS", "false")
        server = subprocess.Popen([sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(MOTO_PORT)])
        try:
            deadline = time.monotonic() + WAIT_SECONDS_MAX
            while not is_listening():
                assert server.poll() is None and time.monotonic() < deadline, "moto did not start"
                time.sleep(0.1)
            yield boto3.client(
                "ec2",
                region_name=REGION,
                endpoint_url=f"http://127.0.0.1:{MOTO_PORT}",
                aws_access_key_id="fake",
                aws_secret_access_key="fake",
            )
        finally:
            server.kill()
            server.wait()


def is_listening():
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", MOTO_PORT)) == 0


class Proxy(BaseHTTPRequestHandler):
    def do_POST(self):
        call = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        cloud = self.server.cloud
        cloud.calls.append(call)
        cloud.signatures.append(self.headers["Authorization"])
        headers = {name: self.headers[name] for name in ("Authorization", "Content-Type")}

        def forward(changed=call):
            return post("/", urlencode(changed), headers)

        fault = cloud.faults.get(call["Action"])
        status, body = fault(call, forward) if fault else forward()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        self.server.cloud.metadata_requests.append(self.path)
        self.send_error(404)

    do_PUT = do_GET


class Cloud:
    """An account with one launch template. `faults` maps an action to a function that answers instead of moto."""

    def __init__(self, ec2, url, directory):
        self.ec2, self.faults = ec2, {}
        self.calls, self.signatures, self.metadata_requests = [], [], []
        self.image = ec2.register_image(Name="rialto")["ImageId"]
        self.key = directory / "aws-key"
        self.key.write_text(json.dumps(KEY))
        self.environment = {
            "HOME": str(directory),
            "AWS_ENDPOINT_URL": url,
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": url,
            "AWS_REGION": REGION,
            "EC2_KEY_FILE": str(self.key),
        }
        self.use_template("workers")

    def use_template(self, name, **data):
        data |= {"ImageId": self.image, "InstanceType": "m5.xlarge"}
        template = self.ec2.create_launch_template(LaunchTemplateName=name, LaunchTemplateData=data)
        self.environment["EC2_LAUNCH_TEMPLATE"] = template["LaunchTemplate"]["LaunchTemplateId"]

    def run(self, data):
        """Runs the provider, and checks what must hold for every output."""
        command = [sys.executable, "-B", PROVIDER]
        done = subprocess.run(
            command, input=data, env=self.environment, capture_output=True, text=True, timeout=WAIT_SECONDS_MAX
        )
        encoded = [call["UserData"][:40] for call in self.sent("RunInstances")]
        for unwanted in [INVITATION, *KEY.values(), *encoded, "Traceback"]:
            assert unwanted not in done.stdout + done.stderr
        assert len(done.stderr) <= 300
        return done

    def request(self, action, /, seconds=WAIT_SECONDS_MAX, **fields):
        request = {"version": 1, "action": action, "cluster": CLUSTER, "pool": "workers", "unknown": 1}
        request["deadline_ms"] = int((time.time() + seconds) * 1000)
        if action != "list":
            request["machine"] = MACHINE
        if action == "create":
            request |= {"invitation": INVITATION, "shape": SHAPE}
        return self.run(json.dumps(request | fields))

    def succeed(self, action, /, **fields):
        done = self.request(action, **fields)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    def fail(self, action, /, exit_code=1, **fields):
        done = self.request(action, **fields)
        assert (done.returncode, done.stdout) == (exit_code, "")
        return done.stderr

    def names(self):
        return json.loads(self.succeed("list"))["machines"]

    def sent(self, action):
        return [call for call in self.calls if call["Action"] == action]

    def launch(self, tags):
        specification = {"ResourceType": "instance", "Tags": [{"Key": k, "Value": v} for k, v in tags.items()]}
        launched = self.ec2.run_instances(ImageId=self.image, MinCount=1, MaxCount=1, TagSpecifications=[specification])
        return launched["Instances"][0]["InstanceId"]

    def launch_own(self, name=MACHINE):
        return self.launch({**OWNER, "rialto:machine": name})

    def launch_strangers(self):
        """Launches instances that have the name MACHINE, and at most one of the pool's two tags."""
        owners = [{}, {"rialto:cluster": CLUSTER}, {"rialto:pool": "workers"}]
        owners += [OWNER | {"rialto:cluster": "0" * 32}, OWNER | {"rialto:pool": "workers-2"}]
        return [self.launch({**owner, "rialto:machine": MACHINE, "Name": MACHINE}) for owner in owners]

    def instances(self):
        return [one for group in self.ec2.describe_instances()["Reservations"] for one in group["Instances"]]

    def states(self):
        return {one["InstanceId"]: one["State"]["Name"] for one in self.instances()}


@pytest.fixture
def cloud(moto, tmp_path):
    assert post("/moto-api/reset")[0] == 200
    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        proxy.cloud = Cloud(moto, f"http://127.0.0.1:{proxy.server_port}", tmp_path)
        threading.Thread(target=proxy.serve_forever, args=[0.02], daemon=True).start()
        yield proxy.cloud
        proxy.shutdown()


def test_one_call_creates_a_tagged_instance_from_the_template(cloud):
    assert cloud.names() == []
    assert cloud.succeed("create") == ""
    [instance] = cloud.instances()
    tags = {tag["Key"]: tag["Value"] for tag in instance["Tags"]}
    assert tags.items() >= {**OWNER, "rialto:machine": MACHINE, "Name": MACHINE}.items()
    assert (instance["ImageId"], instance["InstanceType"]) == (cloud.image, "m5.xlarge")
    assert instance["ClientToken"] == MACHINE
    assert "InstanceLifecycle" not in instance
    assert [call["Action"] for call in cloud.calls if call["Action"] != "DescribeInstances"] == ["RunInstances"]
    assert cloud.names() == [MACHINE]


def test_a_spot_instance_comes_from_a_one_time_request(cloud):
    cloud.environment["EC2_SPOT"] = "true"
    cloud.succeed("create")
    assert [one["InstanceLifecycle"] for one in cloud.instances()] == ["spot"]
    assert cloud.sent("RunInstances")[0]["InstanceMarketOptions.SpotOptions.SpotInstanceType"] == "one-time"


def test_the_user_data_configures_and_starts_the_peer(cloud, tmp_path):
    text = """it's "a" $(touch ran) `touch ran` $HOME \\n %s; é #\\"""
    shape = SHAPE | {"labels": {"note": text, "zone": "a"}, "allows": ["bind=/srv/*", "cap=NET_ADMIN"]}
    cloud.succeed("create", shape=shape)
    [instance] = cloud.states()
    encoded = cloud.ec2.describe_instance_attribute(InstanceId=instance, Attribute="userData")["UserData"]["Value"]
    script = base64.b64decode(encoded).decode().replace("/etc/default/rialtod", "./settings")
    assert script.startswith("#!/bin/sh\n") and "/etc" not in script
    (tmp_path / "settings").write_text("RIALTO_OVERLAY=always")
    stub = 'systemctl() { echo "$*"; }\n'
    output = subprocess.check_output(["sh", "-c", stub + script], cwd=tmp_path, text=True, stderr=subprocess.STDOUT)
    assert output.splitlines() == ["enable rialtod", "restart --no-block rialtod"]
    assert (tmp_path / "settings").stat().st_mode & 0o777 == 0o600
    # Between double quotes, systemd and the shell have the same escapes.
    output = subprocess.check_output(["/bin/sh", "-ac", ". ./settings; /usr/bin/env"], cwd=tmp_path, env={}, text=True)
    assert dict(line.split("=", 1) for line in output.splitlines() if line.startswith("RIALTO_")) == {
        "RIALTO_OVERLAY": "always",
        "RIALTO_JOIN": INVITATION,
        "RIALTO_NAME": MACHINE,
        "RIALTO_LABEL": f"note={text},zone=a",
        "RIALTO_ALLOW": "bind=/srv/*,cap=NET_ADMIN",
    }
    assert not (tmp_path / "ran").exists()


def test_a_repeated_create_makes_one_instance(cloud):
    cloud.succeed("create")
    cloud.succeed("create")
    assert len(cloud.instances()) == 1


def test_a_retried_launch_has_the_same_client_token_and_parameters(cloud):
    answers = [refusal(503, "RequestLimitExceeded")]
    cloud.faults["RunInstances"] = lambda _, forward: answers.pop() if answers else forward()
    cloud.succeed("create")
    first, second = cloud.sent("RunInstances")
    assert first == second and first["ClientToken"] == MACHINE


def test_create_waits_until_a_list_has_the_instance(cloud):
    stale = [NO_INSTANCES] * 3
    cloud.faults["DescribeInstances"] = lambda _, forward: stale.pop() if stale else forward()
    cloud.succeed("create")
    assert cloud.names() == [MACHINE]
    assert len(cloud.sent("RunInstances")) == 1


def test_create_fails_if_no_list_has_the_instance_by_the_deadline(cloud):
    cloud.faults["DescribeInstances"] = lambda *_: NO_INSTANCES
    assert "the deadline passed before DescribeInstances" in cloud.fail("create", seconds=15)
    assert len(cloud.instances()) == 1


def test_create_fails_if_the_instance_is_terminated_at_its_launch(cloud):
    def terminate(_, forward):
        response = forward()
        cloud.ec2.terminate_instances(InstanceIds=list(cloud.states()))
        return response

    cloud.faults["RunInstances"] = terminate
    assert "at its launch: Client.UserInitiatedShutdown" in cloud.fail("create")


def test_nothing_is_sent_after_the_deadline(cloud):
    assert "the deadline passed" in cloud.fail("create", seconds=-1)
    assert cloud.calls == []


def test_a_launch_is_not_retried_after_the_deadline(cloud):
    deadline = time.time() + 15

    def refuse_late(*_):
        time.sleep(max(0, deadline - time.time()))
        return refusal(503, "Unavailable")

    cloud.faults["RunInstances"] = refuse_late
    assert "the deadline passed before RunInstances" in cloud.fail("create", deadline_ms=int(deadline * 1000))
    assert len(cloud.sent("RunInstances")) == 1


def test_a_list_has_all_pages_and_only_the_existing_instances_of_the_pool(cloud):
    names = [f"workers-{number:08x}" for number in range(6)]
    own = [cloud.launch_own(name) for name in names]
    unnamed = cloud.launch(OWNER)
    cloud.launch_strangers()
    cloud.ec2.terminate_instances(InstanceIds=[own[0]])
    cloud.ec2.stop_instances(InstanceIds=[own[1]])
    cloud.faults["DescribeInstances"] = lambda call, forward: forward(call | {"MaxResults": "2"})
    assert cloud.names() == [unnamed, *names[1:]]
    assert len(cloud.sent("DescribeInstances")) == 4


@pytest.mark.parametrize("state", ["pending", "stopping", "shutting-down"])
def test_a_list_has_an_instance_that_is_changing_its_state(cloud, state):
    def change(_, forward):
        status, body = forward()
        assert b">running<" in body
        return status, body.replace(b">running<", f">{state}<".encode())

    cloud.launch_own()
    cloud.faults["DescribeInstances"] = change
    assert cloud.names() == [MACHINE]


@pytest.mark.parametrize(
    ("page", "error"),
    [
        (refusal(500, "InternalError"), "InternalError"),
        ((200, NO_INSTANCES[1][:-9]), "malformed"),
        ((200, b"<DescribeInstancesResponse/>"), "malformed"),
    ],
    ids=["refused", "truncated", "empty"],
)
def test_a_list_fails_if_a_later_page_is_bad(cloud, page, error):
    cloud.launch_own("workers-00000001")
    cloud.launch_own("workers-00000002")
    cloud.faults["DescribeInstances"] = lambda call, forward: (
        page if "NextToken" in call else forward(call | {"MaxResults": "1"})
    )
    assert error in cloud.fail("list")


def test_delete_terminates_only_the_named_instance_of_the_pool(cloud):
    kept = [*cloud.launch_strangers(), cloud.launch_own("workers-00000001")]
    deleted = cloud.launch_own()
    assert cloud.succeed("delete") == ""
    assert cloud.states() == {**dict.fromkeys(kept, "running"), deleted: "terminated"}
    cloud.succeed("delete")
    assert len(cloud.sent("TerminateInstances")) == 1


def test_the_deletion_of_an_absent_machine_succeeds(cloud):
    cloud.launch_strangers()
    cloud.succeed("delete")
    assert cloud.sent("TerminateInstances") == []


def test_delete_does_not_rely_on_the_filters(cloud):
    cloud.launch_strangers()
    cloud.faults["DescribeInstances"] = lambda call, forward: forward({key: call[key] for key in ("Action", "Version")})
    assert "without the pool's tags" in cloud.fail("delete")
    assert cloud.sent("TerminateInstances") == []


def test_a_refused_deletion_fails_unless_the_instance_is_gone(cloud):
    instance = cloud.launch_own()
    cloud.ec2.modify_instance_attribute(InstanceId=instance, DisableApiTermination={"Value": True})
    assert "TerminateInstances failed with OperationNotPermitted" in cloud.fail("delete")
    cloud.faults["TerminateInstances"] = lambda *_: refusal(400, "InvalidInstanceID.NotFound")
    cloud.succeed("delete")


def test_a_template_with_an_unknown_security_group_is_reported(cloud):
    cloud.use_template("broken", SecurityGroupIds=["sg-00000000000000000"])
    assert "RunInstances failed with InvalidGroup.NotFound" in cloud.fail("create")
    assert cloud.instances() == []


@pytest.mark.parametrize(
    ("status", "code", "attempts"), [(500, "InsufficientInstanceCapacity", 3), (403, "UnauthorizedOperation", 1)]
)
def test_a_refused_launch_is_reported_after_a_bounded_number_of_attempts(cloud, status, code, attempts):
    cloud.faults["RunInstances"] = lambda *_: refusal(status, code, "a long explanation " * 50)
    assert cloud.fail("create", exit_code=109).startswith(f"RunInstances failed with {code}: a long explanation")
    assert len(cloud.sent("RunInstances")) == attempts


def test_a_refusal_after_an_uncertain_attempt_is_not_reported_as_certain(cloud):
    answers = [refusal(500, "InternalError")]
    cloud.faults["RunInstances"] = lambda *_: answers.pop() if answers else refusal(503, "RequestLimitExceeded")
    assert cloud.fail("create", exit_code=1).startswith("RunInstances failed with RequestLimitExceeded")


def test_an_error_that_quotes_the_request_shows_no_secret(cloud):
    def quote(call, _):
        return refusal(400, "InvalidParameterValue", " ".join([INVITATION, *KEY.values(), call["UserData"]]))

    cloud.faults["RunInstances"] = quote
    assert cloud.fail("create") == f"RunInstances failed with InvalidParameterValue:{' [hidden]' * 4}\n"


def test_only_the_secret_supplies_credentials(cloud):
    # In this mode, boto3 would ask the metadata service for the region.
    cloud.environment |= {"AWS_DEFAULTS_MODE": "auto", "AWS_EC2_METADATA_DISABLED": "false"}
    cloud.environment |= {"AWS_ACCESS_KEY_ID": "other", "AWS_SECRET_ACCESS_KEY": "other"}
    cloud.names()
    cloud.key.unlink()
    assert str(cloud.key) in cloud.fail("list")
    [signature] = cloud.signatures
    assert f"Credential={KEY['AccessKeyId']}/" in signature
    assert cloud.metadata_requests == []


@pytest.mark.parametrize("key", [json.dumps(KEY)[:-1], json.dumps(KEY | {"AccessKeyId": None})])
def test_an_invalid_key_is_refused(cloud, key):
    cloud.key.write_text(key)
    assert str(cloud.key) in cloud.fail("list")
    assert cloud.calls == cloud.metadata_requests == []


@pytest.mark.parametrize(("name", "value"), [("AWS_REGION", ""), ("EC2_LAUNCH_TEMPLATE", "web"), ("EC2_SPOT", "yes")])
def test_an_invalid_setting_is_refused(cloud, name, value):
    cloud.environment[name] = value
    assert f"{name} is missing or invalid" in cloud.fail("create")
    assert cloud.calls == []


@pytest.mark.parametrize("data", ["", "[]", f'{{"invitation": "{INVITATION}"'])
def test_input_that_is_no_json_object_is_refused(cloud, data):
    done = cloud.run(data)
    assert (done.returncode, done.stdout, done.stderr) == (1, "", "the request is not a JSON object\n")


@pytest.mark.parametrize(
    ("action", "fields", "error"),
    [
        ("list", {"version": 2}, "version"),
        ("reboot", {}, "action"),
        ("list", {"cluster": None}, "cluster"),
        ("delete", {"pool": "*"}, "pool"),
        ("delete", {"machine": "workers-*"}, "machine"),
        ("create", {"deadline_ms": "soon"}, "deadline_ms"),
        ("create", {"invitation": f"{INVITATION}\n"}, "invitation"),
        ("create", {"shape": None}, "malformed"),
        ("create", {"shape": SHAPE | {"labels": {"zone": "a,b=c"}}}, "RIALTO_LABEL cannot hold"),
        ("create", {"shape": SHAPE | {"labels": {"zone": "a "}}}, "RIALTO_LABEL cannot hold"),
        ("create", {"shape": SHAPE | {"allows": ["bind=/a\nb"]}}, "RIALTO_ALLOW cannot hold"),
    ],
)
def test_an_invalid_request_is_refused(cloud, action, fields, error):
    assert error in cloud.fail(action, **fields)
    assert cloud.calls == []
