"""Sums the cubes below 120,000 with Dask, in slow pieces, and then waits until its workers have ended."""

import time
from pathlib import Path

from distributed import Client

import rialto
from rialto.dask import RialtoCluster

PIECES, SIZE = 120, 1000


def piece(index):
    time.sleep(1)  # The work must last long enough to kill a machine during it.
    return sum(n**3 for n in range(index * SIZE, (index + 1) * SIZE))


peers = rialto.connect(token=Path("/run/secrets/token").read_text())
cluster = RialtoCluster("dask", cluster=peers, cpus=0.25, memory="512m", spec={"networks": ["compute"]})
with cluster, Client(cluster) as client:
    cluster.adapt(minimum=0, maximum=8)
    print("sum", sum(client.gather(client.map(piece, range(PIECES)))), flush=True)
    while cluster.workers:
        time.sleep(1)
    print("all workers have ended", flush=True)
