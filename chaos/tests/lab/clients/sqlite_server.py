"""Commits numbers to three SQLite databases, and acknowledges each on a TCP connection.

`write ROUND` commits 1, 2, 3 and so on until the connection breaks. `check ROUND LAST` prints a line for each database
with the number of rows from 1 to LAST and the result of the integrity check.
"""

import itertools
import socketserver
import sqlite3

DATABASES = {
    "/lite/default.db": [],
    "/lite/full.db": ["journal_mode=WAL", "synchronous=FULL"],
    "/always/normal.db": ["journal_mode=WAL", "synchronous=NORMAL"],
}


def connect(path):
    database = sqlite3.connect(path, isolation_level=None, timeout=60)
    for pragma in DATABASES[path]:
        database.execute(f"pragma {pragma}")
    database.execute("create table if not exists acks (round, n, primary key (round, n))")
    return database


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        verb, *numbers = self.rfile.readline().split()
        numbers = [int(number) for number in numbers]
        databases = [connect(path) for path in DATABASES]
        if verb == b"write":
            for n in itertools.count(1):
                for database in databases:
                    database.execute("insert into acks values (?, ?)", (*numbers, n))
                self.wfile.write(b"%d\n" % n)
        for database in databases:
            (count,) = database.execute("select count(*) from acks where round = ? and n <= ?", numbers).fetchone()
            (integrity,) = database.execute("pragma integrity_check").fetchone()
            self.wfile.write(f"{count} {integrity}\n".encode())


socketserver.ThreadingTCPServer(("", 5000), Handler).serve_forever()
