"""Finds primes with Dask, first on three workers and then on as many as the work needs."""

import math
import sys
import time

from distributed import Client

from rialto.dask import RialtoCluster

BLOCK = 50_000


def primes_from(start: int) -> list[int]:
    numbers = list(range(max(start, 2), start + BLOCK))
    for divisor in range(2, math.isqrt(start + BLOCK) + 1):
        if all(divisor % smaller for smaller in range(2, math.isqrt(divisor) + 1)):
            numbers = [number for number in numbers if number % divisor or number == divisor]
    return numbers


def primes_below(client: Client, limit: int) -> list[int]:
    blocks = client.gather(client.map(primes_from, range(0, limit, BLOCK), pure=False))
    return [prime for block in blocks for prime in block]


def main() -> None:
    # The workers use this program's interpreter, which every machine has under /opt.
    with RialtoCluster("host", python=sys.executable, cpus=1, memory="512m") as cluster, Client(cluster) as client:
        cluster.scale(3)
        client.wait_for_workers(3)
        print("3 workers are connected")
        print(primes_below(client, 2_800_000)[199_999], "is prime number 200000")

        cluster.adapt(minimum=0, maximum=3)
        while cluster.workers:
            time.sleep(0.5)
        print("shrank to 0 workers")
        print("adaptive:", len(primes_below(client, 2_000_000)), "primes below 2000000")


if __name__ == "__main__":
    main()
