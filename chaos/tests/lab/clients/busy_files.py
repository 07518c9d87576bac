"""Keeps changing files in /data, or with the argument `check` prints whether they show one moment.

It counts in two mapped files, first in `a` and then in `z`, and moves money between two rows of an SQLite database.
"""

import itertools
import mmap
import os
import sqlite3
import sys
import time


def counter(path):
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
    os.ftruncate(descriptor, 8)
    return memoryview(mmap.mmap(descriptor, 8)).cast("Q")


first, second = counter("/data/a"), counter("/data/z")
database = sqlite3.connect("/data/lite.db")
if sys.argv[1:] == ["check"]:
    (total,) = database.execute("select sum(balance) from accounts").fetchone()
    (integrity,) = database.execute("pragma integrity_check").fetchone()
    print(first[0] > 0 and first[0] - second[0] in (0, 1), total, integrity)
    sys.exit()
database.executescript(
    """pragma journal_mode=WAL; pragma synchronous=NORMAL;
    create table if not exists accounts (id primary key, balance);
    insert or ignore into accounts values (1, 0), (2, 0);"""
)
for n in itertools.count(first[0] + 1):
    with database:
        database.execute("update accounts set balance = balance + ? where id = 1", (n,))
        database.execute("update accounts set balance = balance - ? where id = 2", (n,))
    first[0] = n
    second[0] = n
    time.sleep(0.002)
