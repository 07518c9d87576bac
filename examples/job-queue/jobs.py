"""A fault-tolerant job queue. README.md explains it.

jobs.py serve                    run a coordinator
jobs.py submit NAME COMMAND...   add a job
jobs.py status                   list the leader and the unfinished jobs
"""

import json
import os
import sys
import time
from contextlib import suppress

import rialto

QUEUE = "jobs"
ATTEMPTS = 3
# The jobs survive for this many seconds without any coordinator.
FAILOVER = 3600


def attempt(name: str, number: int, command: list[str]) -> rialto.NamedTask:
    """Returns the task for one attempt. Its labels hold all that a later leader needs to repeat it."""
    labels = {"job": name, "attempt": str(number), "command": json.dumps(command)}
    return rialto.NamedTask(f"{name}-{number}", group="job", command=command, labels=labels)


def handle(queue: rialto.Framework, event: rialto.Event) -> None:
    """Reports or repeats an attempt that has ended. Handling an event twice starts nothing twice."""
    name, number = event.labels["job"], int(event.labels["attempt"])
    if event.cause == "exited" and event.exit_code == 0:
        output = "(its output is unavailable)"
        with suppress(rialto.ApiError):
            output = queue.task(event.id).logs().strip()
        print(f"{name} is done: {output}")
    elif number < ATTEMPTS:
        print(f"retrying {name}: {event.describe()}")
        queue.launch([attempt(name, number + 1, json.loads(event.labels["command"]))])
    else:
        print(f"{name} failed after {number} attempts: {event.describe()}")


def lead(cluster: rialto.Cluster, me: str) -> None:
    """Waits to be elected, and then handles events until another coordinator takes over."""
    leadership = cluster.election(QUEUE).campaign(me, ttl=5)
    with leadership:
        # This takes the framework over. From now on, the cluster refuses the calls of the previous leader.
        queue = cluster.framework(QUEUE, failover=FAILOVER)
        try:
            print(f"{me} leads")
            queue.scale("job", 0, rialto.service("host", cpus=0.25, memory="128m"))
            while leadership.held:
                # The events start after the last one that any leader has handled.
                with suppress(TimeoutError):
                    for event in queue.events(timeout=5):
                        if event.finished:
                            handle(queue, event)
        finally:
            # `close` would stop the jobs. This leaves them to the next leader.
            queue.detach()


def serve(cluster: rialto.Cluster) -> None:
    while True:
        try:
            lead(cluster, os.environ.get("RIALTO_TASK", f"process {os.getpid()}"))
        except (rialto.LockLost, rialto.StaleEpoch, rialto.Unavailable) as error:
            print(f"standing by: {error}")


def submit(cluster: rialto.Cluster, name: str, command: list[str]) -> None:
    """Adds a job. It joins the leader's epoch, so it works while the leader is down and does not depose it."""
    for _ in range(30):
        try:
            queue = cluster.framework(QUEUE, failover=FAILOVER, epoch=cluster.inspect_framework(QUEUE).epoch)
            is_new = queue.launch([attempt(name, 1, command)])
            queue.detach()
        except (rialto.StaleEpoch, rialto.NotFound):
            # A leader is just taking over.
            time.sleep(1)
        else:
            print(f"{name} is queued" if is_new else f"{name} was already queued")
            return
    raise SystemExit("no coordinator has opened the queue")


def status(cluster: rialto.Cluster) -> None:
    leader = cluster.election(QUEUE).leader()
    print("leader:", leader.value if leader else "none")
    for task in cluster.inspect_framework(QUEUE).tasks:
        print(task.id, task.state, task.machine or "")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["serve"]:
            serve(rialto.connect())
        case ["submit", name, *command] if command:
            submit(rialto.connect(), name, command)
        case ["status"]:
            status(rialto.connect())
        case _:
            raise SystemExit(__doc__)
