"""A provider for `rialto pool` that creates, lists and deletes Amazon EC2 instances. README.md has its settings."""

import json
import os
import re
import shlex
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

CLUSTER_TAG, POOL_TAG, MACHINE_TAG = "rialto:cluster", "rialto:pool", "rialto:machine"
ATTEMPTS_MAX = 3
CONNECT_SECONDS_MAX = 5
READ_SECONDS_MAX = 20
POLL_SECONDS_MAX = 4
PAGE_INSTANCES_MAX = 1000
# `pool inspect` shows the last 300 characters of an error, and the cause is at its start.
ERROR_CHARS_MAX = 280
# A name has none of the wildcards of EC2's filters, and fits in a client token.
NAME = "[a-z0-9][a-z0-9-]{0,62}"
# The exit code which tells the pool that no machine was created.
EXIT_REFUSED = 109
# The errors with which EC2 turns a launch down without starting an instance.
REFUSALS = {
    "InstanceLimitExceeded",
    "InsufficientInstanceCapacity",
    "MaxSpotInstanceCountExceeded",
    "RequestLimitExceeded",
    "SpotMaxPriceTooLow",
    "UnauthorizedOperation",
    "VcpuLimitExceeded",
}

# The values that no error may show.
secrets: list[str] = []


class Failure(Exception):
    """An error whose message is written for the pool's administrator."""


class Refusal(Failure):
    """A failed launch that has certainly created no instance."""


@dataclass(frozen=True)
class Instance:
    id: str
    name: str
    state: str
    reason: str


def field(fields: dict[str, Any], key: str, pattern: str, source: str = "the request") -> str:
    value = fields.get(key)
    if not isinstance(value, str) or not re.fullmatch(pattern, value):
        raise Failure(f"{key} is missing or invalid in {source}")
    return value


def setting(name: str, pattern: str, default: str = "") -> str:
    return field({name: os.environ.get(name, default)}, name, pattern, "the provider's --env")


def parse(data: bytes, source: str) -> dict[str, Any]:
    try:
        fields = json.loads(data)
    except ValueError:
        fields = None
    if not isinstance(fields, dict):
        raise Failure(f"{source} is not a JSON object")
    return fields


def connect(deadline_ms: int) -> Any:
    """Returns a client that uses only the secret's key, and sends nothing after the deadline."""
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    path = os.environ.get("EC2_KEY_FILE", "/run/secrets/aws-key")
    key = parse(Path(path).read_bytes(), path)
    key_id, secret = field(key, "AccessKeyId", "[!-~]+", path), field(key, "SecretAccessKey", "[!-~]+", path)
    secrets.extend([key_id, secret])
    ec2 = boto3.client(
        "ec2",
        region_name=setting("AWS_REGION", NAME),
        aws_access_key_id=key_id,
        aws_secret_access_key=secret,
        config=Config(
            connect_timeout=CONNECT_SECONDS_MAX,
            read_timeout=READ_SECONDS_MAX,
            retries={"mode": "standard", "total_max_attempts": ATTEMPTS_MAX},
        ),
    )

    def check_deadline(event_name: str, **_: Any) -> None:
        if time.time() * 1000 >= deadline_ms:
            operation = event_name.rpartition(".")[2]
            raise Failure(f"the deadline passed before {operation}; check the clocks and --provider-timeout")

    # The event also precedes each retry and each page.
    ec2.meta.events.register("before-send.ec2", check_deadline)
    return ec2


def instances(ec2: Any, owner: dict[str, str]) -> list[Instance]:
    """Returns the instances that have all tags of `owner`, in any state. An incomplete page raises an exception."""
    filters = [{"Name": f"tag:{key}", "Values": [value]} for key, value in owner.items()]
    paginator, found = ec2.get_paginator("describe_instances"), []
    for page in paginator.paginate(Filters=filters, PaginationConfig={"PageSize": PAGE_INSTANCES_MAX}):
        for reservation in page["Reservations"]:
            for one in reservation["Instances"]:
                tags = {tag["Key"]: tag["Value"] for tag in one.get("Tags", [])}
                if not owner.items() <= tags.items():
                    raise Failure(f"EC2 listed {one['InstanceId']} without the pool's tags")
                name = tags.get(MACHINE_TAG, one["InstanceId"])
                reason = one.get("StateReason", {}).get("Message", "no reason given")
                found.append(Instance(one["InstanceId"], name, one["State"]["Name"], reason))
    return found


def existing(ec2: Any, owner: dict[str, str]) -> list[Instance]:
    return [one for one in instances(ec2, owner) if one.state != "terminated"]


def assignment(variable: str, items: list[str]) -> str:
    """Returns a line for systemd's EnvironmentFile. The peer splits a list at commas and trims its items."""
    for item in items:
        if "," in item or item != item.strip() or not item.isprintable():
            raise Failure(f"{variable} cannot hold {item!r}; remove commas, control characters and outer spaces")
    escaped = re.sub(r'["\\`$]', r"\\\g<0>", ",".join(items))
    return f'{variable}="{escaped}"'


def user_data(name: str, invitation: str, shape: dict[str, Any]) -> str:
    """Returns the script that cloud-init runs at the first boot."""
    lines = [
        assignment("RIALTO_JOIN", [invitation]),
        assignment("RIALTO_NAME", [name]),
        assignment("RIALTO_LABEL", [f"{key}={value}" for key, value in shape["labels"].items()]),
        assignment("RIALTO_ALLOW", shape["allows"]),
    ]
    # The empty line ends the last line of the image's own settings.
    return f"""#!/bin/sh
set -eu
touch /etc/default/rialtod
chmod 600 /etc/default/rialtod
printf '%s\\n' '' {shlex.join(lines)} >>/etc/default/rialtod
systemctl enable rialtod
systemctl restart --no-block rialtod
"""


def run_instance(ec2: Any, launch: dict[str, Any]) -> str:
    """Launches an instance, and returns its ID."""
    codes: list[str | None] = []

    def note_attempt(parsed_response: dict[str, Any] | None, **_: Any) -> None:
        codes.append((parsed_response or {}).get("Error", {}).get("Code"))

    ec2.meta.events.register("response-received.ec2.RunInstances", note_attempt)
    try:
        return str(ec2.run_instances(**launch)["Instances"][0]["InstanceId"])
    except ClientError as error:
        # An attempt that failed in another way may have launched the instance, even if its retry was refused.
        if codes and all(code in REFUSALS for code in codes):
            raise Refusal(describe(error)) from error
        raise


def create(ec2: Any, owner: dict[str, str], request: dict[str, Any]) -> None:
    name, invitation = field(request, "machine", NAME), field(request, "invitation", "[!-~]+")
    secrets.append(invitation)
    tags = [{"Key": key, "Value": value} for key, value in {**owner, MACHINE_TAG: name, "Name": name}.items()]
    launch = {
        "LaunchTemplate": {"LaunchTemplateId": setting("EC2_LAUNCH_TEMPLATE", "lt-[0-9a-f]+")},
        "MinCount": 1,
        "MaxCount": 1,
        "ClientToken": name,
        "TagSpecifications": [{"ResourceType": "instance", "Tags": tags}],
        "UserData": user_data(name, invitation, request["shape"]),
    }
    if setting("EC2_SPOT", "true|false", default="false") == "true":
        # A persistent request would replace an instance that the pool has deleted.
        options = {"SpotInstanceType": "one-time", "InstanceInterruptionBehavior": "terminate"}
        launch["InstanceMarketOptions"] = {"MarketType": "spot", "SpotOptions": options}
    if any(one.name == name for one in existing(ec2, owner)):
        return
    launched = run_instance(ec2, launch)
    # EC2 is eventually consistent, so wait until the query of `list` has the instance. The deadline ends the loop.
    pause = 0.5
    while not (listed := [one for one in instances(ec2, owner) if one.id == launched]):
        time.sleep(pause)
        pause = min(2 * pause, POLL_SECONDS_MAX)
    if listed[0].state in ("shutting-down", "terminated"):
        raise Failure(f"EC2 terminated {launched} at its launch: {listed[0].reason}")


def delete(ec2: Any, owner: dict[str, str], name: str) -> None:
    for instance in existing(ec2, owner):
        if instance.name == name:
            try:
                ec2.terminate_instances(InstanceIds=[instance.id])
            except ClientError as error:
                # The pool repeats the deletion if a later list still has the machine.
                if error.response["Error"]["Code"] != "InvalidInstanceID.NotFound":
                    raise


def answer(request: dict[str, Any]) -> None:
    if request.get("version") != 1:
        raise Failure("the request's version is not 1; update the provider")
    if not isinstance(request.get("deadline_ms"), int):
        raise Failure("deadline_ms is missing or invalid in the request")
    action = field(request, "action", "create|list|delete")
    owner = {CLUSTER_TAG: field(request, "cluster", NAME), POOL_TAG: field(request, "pool", NAME)}
    ec2 = connect(request["deadline_ms"])
    if action == "create":
        create(ec2, owner, request)
    elif action == "list":
        print(json.dumps({"machines": sorted({one.name for one in existing(ec2, owner)})}))
    else:
        delete(ec2, owner, field(request, "machine", NAME))


def describe(error: Exception) -> str:
    """Returns a short message without secrets. EC2's errors can quote the request."""
    if isinstance(error, ClientError):
        details = error.response.get("Error", {})
        text = f"{error.operation_name} failed with {details.get('Code')}: {details.get('Message')}"
    elif isinstance(error, Failure | BotoCoreError | OSError):
        text = str(error)
    else:
        text = f"the request or EC2's response is malformed: {type(error).__name__}: {error}"
    for secret in secrets:
        text = text.replace(secret, "[hidden]")
    # The user data is sent in Base64.
    return re.sub(r"[A-Za-z0-9+/=%]{64,}", "[hidden]", text)[:ERROR_CHARS_MAX]


def main() -> None:
    try:
        answer(parse(sys.stdin.buffer.read(), "the request"))
    except Refusal as error:
        print(describe(error), file=sys.stderr)
        sys.exit(EXIT_REFUSED)
    except Exception as error:
        sys.exit(describe(error))


if __name__ == "__main__":
    main()
