"""Uses django-redis and Flask-Limiter while libraries.sh kills a node: python libraries.py HOST:PORT"""

import sys
import time
from pathlib import Path

import redis
from django.conf import settings
from django.core.cache import cache
from flask import Flask, request
from flask_limiter import Limiter

URL = f"redis://{sys.argv[1]}"
# With this many keys, the killed node almost certainly coordinates some of them.
USERS = [f"user-{number}" for number in range(20)]


def django_redis():
    settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"{URL}/1"}})
    database_0 = redis.from_url(URL)
    database_0.set("not cached", "stays")
    cache.set_many(dict.fromkeys(USERS, 1))
    lock = cache.lock("lock")
    assert lock.acquire(blocking=False)
    yield
    assert [cache.incr(user) for user in USERS] == [2] * len(USERS)
    assert sorted(cache.keys("user-*")) == sorted(USERS)
    assert not cache.lock("lock").acquire(blocking=False)
    lock.release()
    cache.clear()
    assert cache.get_many(USERS) == {}
    assert database_0.get("not cached") == b"stays"
    # redis_exporter counts these.
    cache.set("expires", 1)
    cache.set("stays", 1, timeout=None)


def flask_limiter(strategy):
    app = Flask(strategy)
    limiter = Limiter(lambda: request.args["user"], app=app, storage_uri=URL, strategy=strategy, key_prefix=strategy)

    @app.get("/")
    @limiter.limit("5 per hour")
    def page():
        return "ok"

    def expect(statuses):
        for user in USERS:
            got = [app.test_client().get(f"/?user={user}").status_code for _ in statuses]
            assert got == statuses, (strategy, user, got)

    expect([200, 200, 200])
    yield
    expect([200, 200, 429, 429])


# Each check yields where the node is killed.
checks = [django_redis(), *map(flask_limiter, ["fixed-window", "moving-window", "sliding-window-counter"])]
for check in checks:
    next(check)
Path("python.halfway").touch()
while not Path("killed").exists():
    time.sleep(0.01)
for check in checks:
    next(check, None)
