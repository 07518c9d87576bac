"""A guestbook that keeps its entries in PostgreSQL and counts its visits in Redis."""

import os
from contextlib import closing

import psycopg2
import redis
from flask import Flask, request

app = Flask(__name__)
cache = redis.Redis.from_url(os.environ["REDIS_URL"])


@app.route("/api/entries", methods=["GET", "POST"])
def entries():
    with closing(psycopg2.connect(os.environ["DATABASE_URL"])) as db, db, db.cursor() as cursor:
        cursor.execute("create table if not exists entries (id serial, text text)")
        if request.method == "POST":
            cursor.execute("insert into entries (text) values (%s)", [request.form["text"]])
        cursor.execute("select text from entries order by id")
        return {"entries": [text for (text,) in cursor], "visits": cache.incr("visits")}
