#!/usr/bin/env python3
"""Records a ring that was killed amid transactions: `crash.py PROGRAMS 0.8.0` writes `crash.tgz` for that version.

Scripts move units between 40 accounts, and note each move in one of 8 lists. Node 3 dies early, and the others later,
under load. So they leave locks, intents and decisions. The file `acknowledged` has the moves that clients know of.
Then node 3 runs alone, and takes two writes at ONE: the new key `alone`, and a newer value of `contested`.
"""

import contextlib
import itertools
import random
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from record import call, pack, redis, start

MOVE = "redis.call('DECR',KEYS[1])redis.call('INCR',KEYS[2])return(redis.call('RPUSH',KEYS[3],ARGV[1]))"
PLACE = "--ring earlier --data-dir earlier-ring/{0} --name node-{0}"

acknowledged: list[int] = []
numbers = itertools.count()


def transfer(peer: str) -> None:
    """Makes moves until the node dies."""
    with contextlib.suppress(OSError):
        while True:
            number, (source, target) = next(numbers), random.sample(range(40), 2)
            keys = [f"account:{source}", f"account:{target}", f"journal:{source % 8}"]
            if redis(peer, ["EVAL", MOVE, "3", *keys, str(number)]).startswith(":"):
                acknowledged.append(number)


def kill_at(count: int, servers: list[subprocess.Popen[str]]) -> None:
    """Kills these nodes when so many moves are acknowledged."""
    while len(acknowledged) < count:
        time.sleep(0.001)
    for server in servers:
        server.kill()
    for server in servers:
        server.wait()


def main() -> None:
    """Writes the archive."""
    folder, version = Path(sys.argv[1]).resolve(), sys.argv[2]
    with tempfile.TemporaryDirectory() as work:
        first, peer = start(folder, f"{PLACE.format(1)} --bootstrap --segments 64", work)
        second, other = start(folder, f"{PLACE.format(2)} --peer {peer}", work)
        third, _ = start(folder, f"{PLACE.format(3)} --peer {peer}", work)
        assert call(peer, "PUT", "/v1/kv/contested?consistency=all", "old")[0] == 204
        threads = [threading.Thread(target=transfer, args=[at]) for at in [peer, other] * 8]
        for thread in threads:
            thread.start()
        kill_at(100, [third])
        kill_at(300, [first, second])
        for thread in threads:
            thread.join()
        Path(work, "earlier-ring/acknowledged").write_text("".join(f"{number}\n" for number in acknowledged))

        third, alone = start(folder, PLACE.format(3), work)
        for key in ["alone", "contested"]:
            while call(alone, "PUT", f"/v1/kv/{key}?consistency=one", "new")[0] != 204:
                time.sleep(0.1)
        kill_at(0, [third])
        pack(work, Path(__file__).resolve().parent / version / "crash.tgz")


main()
