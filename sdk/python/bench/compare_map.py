"""Compares the executor's `map` with Dask's on warm workers. Usage: compare_map.py CALLS ROUNDS

It prints the calls per second of each round as JSON. `make bench` runs it on three peers.
"""

import json
import sys
import time
from collections.abc import Callable

from distributed import Client

import rialto
from rialto.dask import RialtoCluster

WORKERS = 3


def increment(number: int) -> int:
    return number + 1


def rate(calls: int, run: Callable[[range], list[int]]) -> float:
    began = time.perf_counter()
    results = run(range(calls))
    seconds = time.perf_counter() - began
    if results != list(range(1, calls + 1)):
        raise SystemExit("the results are wrong")
    return calls / seconds


def main(calls: int, rounds: int) -> None:
    cluster = rialto.connect()
    rates: dict[str, list[float]] = {"rialto": [], "dask": []}
    with (
        cluster.executor(python=sys.executable, min_workers=WORKERS, max_workers=WORKERS) as pool,
        RialtoCluster(cluster=cluster, python=sys.executable, n_workers=WORKERS) as dask,
        Client(dask) as client,
    ):
        client.wait_for_workers(WORKERS, timeout=300)
        while pool.workers < WORKERS:
            pool.submit(time.sleep, 0.1).result()
        for _ in range(rounds + 1):
            rates["rialto"].append(rate(calls, lambda numbers: list(pool.map(increment, numbers))))
            rates["dask"].append(rate(calls, lambda numbers: client.gather(client.map(increment, numbers, pure=False))))
            # Dask releases the results in the background, which must not slow the next round.
            while client.run_on_scheduler(lambda dask_scheduler: len(dask_scheduler.tasks)):
                time.sleep(0.1)
    # The first round is a warm-up.
    print(json.dumps({name: values[1:] for name, values in rates.items()}))


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
