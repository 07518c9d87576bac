"""Sums the squares below 240,000 with Spark, in slow pieces, and then waits until its executors have ended."""

import time

from pyspark import SparkContext

PIECES, SIZE = 240, 1000


def piece(index):
    time.sleep(1)  # The work must last long enough to kill a machine during it.
    return sum(n**2 for n in range(index * SIZE, (index + 1) * SIZE))


context = SparkContext(appName="squares")
print("sum", context.parallelize(range(PIECES), PIECES).map(piece).sum(), flush=True)
while context._jsc.sc().getExecutorIds().size() > 0:
    time.sleep(1)
print("all workers have ended", flush=True)
context.stop()
