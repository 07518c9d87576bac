"""A highly available cron that misses no tick. README.md explains it."""

import os
import time

import rialto

ELECTION = "cron"
# The key of the last tick whose job has ended. A tick is a time in seconds since 1970.
LAST_TICK = "cron/last-tick"
EVERY_SECONDS = 5


def run_job(cluster: rialto.Cluster, tick: int) -> None:
    """Runs the job of one tick to its end."""
    name = f"tick-{tick}"
    try:
        job: rialto.Task = cluster.run("host", ["date", "-d", f"@{tick}"], name=name, retries=3, cpus=0.1)
    except rialto.Conflict:
        # The previous leader has started this job, but did not see it end.
        job = cluster.task(f"{name}.run.1")

    try:
        print(f"{name} exited with {job.wait()}")
    except rialto.TaskFailed as error:
        print(f"{name} failed: {error}")


def lead(cluster: rialto.Cluster, me: str) -> None:
    """Waits to be elected, and then runs every tick after the last recorded one."""
    values = cluster.values()
    leadership = cluster.election(ELECTION).campaign(me, ttl=10)
    with leadership as token:
        print(f"{me} leads")
        last = values.get(LAST_TICK)
        tick = int(last.value) if last else int(time.time()) // EVERY_SECONDS * EVERY_SECONDS

        while True:
            # The token keeps a deposed leader from setting the record back. It gets `LockLost` instead.
            values.set(LAST_TICK, str(tick), lock=ELECTION, token=token)

            # The ticks that passed without a leader are due at once.
            tick += EVERY_SECONDS
            time.sleep(max(0, tick - time.time()))
            leadership.check()
            run_job(cluster, tick)


def main() -> None:
    cluster = rialto.connect()
    while True:
        try:
            lead(cluster, os.environ.get("RIALTO_TASK", f"process {os.getpid()}"))
        except rialto.RialtoError as error:
            # Whatever has failed, the next leader continues after the last recorded tick.
            print(f"standing by: {error}")
            time.sleep(1)


if __name__ == "__main__":
    main()
