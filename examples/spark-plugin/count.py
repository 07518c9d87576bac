"""Counts words on executors that come and go, then runs one stage on a larger executor."""

import os
import re
import sys
import time

from pyspark import SparkContext
from pyspark.resource import ExecutorResourceRequests, ResourceProfileBuilder

context = SparkContext(appName="words")


def executors():
    return context._jsc.sc().getExecutorIds().size()


print("executors before:", executors(), flush=True)
words = context.textFile("file://" + sys.argv[1], 4).flatMap(lambda line: re.findall("[a-z]+", line.lower()))
counts = words.countByValue()
print("words", sum(counts.values()), "different", len(counts), flush=True)

while executors() > 0:
    time.sleep(1)
print("executors when idle:", executors(), flush=True)

large = ResourceProfileBuilder().require(ExecutorResourceRequests().cores(1).memory("768m")).build
stage = context.parallelize([0], 1).map(lambda _: os.environ["RIALTO_TASK_ID"]).withResources(large)
print("the large stage ran in", stage.collect()[0], flush=True)
context.stop()
