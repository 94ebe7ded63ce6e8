#!/usr/bin/env python3
"""Records what the programs of a released version accept, answer and store: `record.py PROGRAMS 0.8.0`.

PROGRAMS is a folder with the programs of that version. `tests/it/released.rs` runs the same with the present ones, and
`tests/it/earlier.rs` opens the data. The data of every release stays, but `options` and `session` only of the last one.

`ring.tgz` has a ring with flat collections. `trees.tgz` has the same ones as trees of several levels.
"""

import contextlib
import http.client
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

PROGRAMS = ["storeserver", "location", "storeput", "storeget", "storectl", "storegate", "storebench"]

# The commands of one session with a ring of one node. With a *, the output may be another one in later versions.
# `redis` and `http` are no programs: they stand for one request in that protocol.
SESSION = """
storeput a apple
storeget a
storeget nope
storeput --ttl 1h session ann
storeget --consistency one session
storectl put fruit/apple red
storectl put fruit/banana yellow --ttl 2h
storectl get fruit/apple
storectl put fruit/apple green --if-absent
storectl put fruit/apple green --if-present
storectl ls fruit/
* storectl ls -l fruit/
storectl incr visits 5
storectl incr visits
storectl touch visits 1h
storectl touch nope 1h
storectl del fruit/banana
storectl del fruit/banana
storectl export fruit/
* storectl export --output all.jsonl
* storectl import all.jsonl
storectl lock job -- true
storectl lock job -- false
* storectl prime
storectl get Z
* storectl locate Z
* storectl status
* storectl status --json
* storectl ring --json
* storectl verify
* storectl repair
* storectl backup monday
* storectl restore monday --check
* storectl restore monday
storectl put later x --ttl 1h30m
storectl touch later 1.5h
storectl put fruit/apple brown
* storectl restore monday --exactly
storectl get later
storectl get fruit/apple
storectl watch fruit/apple --count 1
storectl watch --prefix fruit/ --keys-only --count 1
storectl watch fruit/apple --count 1 -- cat
storectl watch fruit/apple --count 1 -- printenv THRIFTY_WATCH_EVENT
* storectl watch fruit/apple --count 1 --json
storectl watch --keys-only
storectl put a/../b dots
http GET /v1/kv?key=a/../b
http GET /v1/kv/a?wait=30s
* http GET /v1/kv/nope?wait=10ms
redis PING
redis GET a
redis SET r one NX EX 3600
redis SET r two NX
redis SET r two IFEQ one GET
redis APPEND r s
redis GETRANGE r 1 -1
storeget r
redis EXPIRE r 3600
redis PERSIST r
redis TTL r
redis TTL nope
redis MSET m 1 n 2
redis MGET m nope n
redis INCRBY m 41
redis INCRBYFLOAT n 0.5
redis EXISTS m n nope
redis TYPE m
redis KEYS fruit/*
redis EVAL return(redis.call('incrby',KEYS[1],ARGV[1])) 1 m 8
redis DELIFEQ m 50
redis GETDEL n
redis DEL r nope
redis MSETNX m 1 n 2
redis RENAME m o
redis COPY o p
redis EVAL return(cjson.encode(redis.call('mget',KEYS[1],KEYS[2]))) 2 n p
redis HSET h name ann visits 1
redis HINCRBY h visits 2
redis HGETALL h
redis SADD s x y
redis SISMEMBER s y
redis ZADD z 2 two 1 one
redis ZRANGE z 0 -1 WITHSCORES
redis TYPE z
redis GET z
redis SELECT 15
storectl put tree/a/1 one
storectl put tree/a/2 two
storectl put tree/b three
storectl ls tree/ --reverse --limit 2
storectl ls tree/ --delimiter /
storectl ls --first tree/a/2 --last tree/b
storectl get --prefix tree/
http GET /v1/kv?prefix=tree/&delimiter=/&limit=1
* storectl del --prefix tree/ --yes
storectl ls tree/
storectl export --database 1
* storectl group ls
storectl group owner nope customer-42
http GET /v1/groups
* http GET /v1/locate/a
* storectl finish-upgrade --yes
* storectl backup tuesday --one-moment
* storectl restore tuesday --check
storectl group rm nope
* storectl replicas 3
* storectl slow
* storectl slow --json
* storectl top --keys --count 1 --json
* storectl top --clients --count 1 --json
redis SLOWLOG RESET
* redis SLOWLOG GET
* redis CLIENT LIST
redis EVAL return(redis.call('get','a')) 0
* storebench put --seconds 0.5 --warmup 0 --callers 2 --json
* redis CLIENT INFO
* storectl tls status
* storectl tls status --back
* storectl tls init certs
redis EVAL return(server.call('get','a')) 0
redis EVAL return(pcall(function()return(misspelt)end)or'refused') 0
redis EVAL return(type(os)) 0
storectl lock slots --holders 2 --wait 5s --text ann -- true
* storectl locks
* storectl unlock nope
redis PUBLISH news hello
redis PUBSUB NUMSUB news
* redis SENTINEL GET-MASTER-ADDR-BY-NAME mymaster
redis SCRIPT FLUSH
redis RPUSH jobs a b c d
redis LPOP jobs
redis LMOVE jobs active LEFT RIGHT
redis BLPOP jobs 1
redis LRANGE active 0 -1
redis TYPE jobs
redis XADD events 1-1 kind start
redis XADD events 1-* kind stop
redis XTRIM events MAXLEN 1
redis XRANGE events - +
redis XREAD STREAMS events 0
redis TYPE events
storectl put one
storectl nonsense
storectl remove 127.0.0.1:1 --yes
* storectl shutdown
storeget a
"""


def run(folder: Path, words: list[str], work: str) -> subprocess.CompletedProcess[str]:
    """Runs a program of that version."""
    command = [str(folder / words[0]), *words[1:]]
    return subprocess.run(command, cwd=work, capture_output=True, text=True, timeout=60, check=False)


def options(folder: Path, words: list[str], work: str) -> list[str]:
    """The options of a command and of all its subcommands, one command a line."""
    text = run(folder, [*words, "--help"], work).stdout
    found = re.findall(r"^ +(?:-\w, )?(--[a-z-]+)", text, re.MULTILINE) + re.findall(r"THRIFTY_[A-Z_]+(?==)", text)
    lines = [" ".join([*words, ":", *sorted(set(found))])]
    # The subcommands stand under one or more headings. Arguments and options begin with other characters.
    for name in re.findall(r"^  ([a-z][a-z-]*)  +[A-Z]", text.partition("\nOptions:")[0], re.MULTILINE):
        if name != "help":
            lines += options(folder, [*words, name], work)
    return lines


def redis(peer: str, words: list[str]) -> str:
    """The reply to a command of Redis, as it is sent."""
    host, port = peer.split(":")
    with socket.create_connection((host, int(port)), timeout=60) as connection:
        for command in [words, ["QUIT"]]:
            parts = "".join(f"${len(word)}\r\n{word}\r\n" for word in command)
            connection.sendall(f"*{len(command)}\r\n{parts}".encode())
        return connection.makefile().read().removesuffix("+OK\n")


def call(peer: str, method: str, path: str, body: str | None = None) -> tuple[int, str]:
    """The status and the body of an answer in HTTP."""
    connection = http.client.HTTPConnection(peer, timeout=60)
    connection.request(method, path, body)
    response = connection.getresponse()
    return response.status, response.read().decode()


def answer(folder: Path, peer: str, words: list[str], work: str) -> tuple[int, str]:
    """The exit code or HTTP status of one line of the session, and its output."""
    if words[0] == "redis":
        return 0, redis(peer, words[1:])
    if words[0] == "http":
        return call(peer, words[1], words[2])
    # The first word after the program may be a subcommand. Those of storebench have the option, not storebench.
    at = 2 if words[0] == "storebench" else 1
    ended = run(folder, [*words[:at], "--peer", peer, *words[at:]], work)
    return ended.returncode, ended.stdout


def start(folder: Path, arguments: str, work: str) -> tuple[subprocess.Popen[str], str]:
    """Starts a node, and returns it with its address when it is in its ring."""
    command = [folder / "storeserver", "--listen", "127.77.1.1:0", *arguments.split()]
    server = subprocess.Popen(command, cwd=work, stderr=subprocess.PIPE, text=True)
    assert server.stderr
    peer = ""
    for line in server.stderr:
        peer = peer or "".join(re.findall(r" listens on ([\d.:]+)", line))
        if re.search("(started|joined|member of) ring", line):
            return server, peer
    sys.exit(f"`storeserver {arguments}` has ended")


def session(folder: Path, work: str) -> list[str]:
    """The exit code and the output of each command."""
    server, peer = start(folder, "--ring released --bootstrap --memory --segments 64", work)
    lines = []
    for typed in SESSION.strip().splitlines():
        words = typed.removeprefix("* ").split()
        code, output = answer(folder, peer, words, work)
        lines.append(f"{code} $ {' '.join(words)}")
        lines += ["..."] if typed.startswith("* ") else output.splitlines()
    server.wait(timeout=60)
    return lines


@contextlib.contextmanager
def packed_ring(folder: Path, work: str, archive: Path, more: str) -> Iterator[str]:
    """Starts three nodes with these options, and gives the address of one. Then kills them, and packs their data."""
    place = "--ring earlier --data-dir earlier-ring/{0} --name node-{0} " + more
    first, peer = start(folder, f"{place.format(1)} --bootstrap --segments 64", work)
    servers = [first]
    try:
        for number in [2, 3]:
            servers.append(start(folder, f"{place.format(number)} --peer {peer}", work)[0])
        while "3 nodes, 3 replicas, may lose 1" not in answer(folder, peer, ["storectl", "status"], work)[1]:
            time.sleep(0.1)
        yield peer
    finally:
        for server in servers:
            server.kill()
            server.wait()
    pack(work, archive)


def pack(work: str, archive: Path) -> None:
    """Packs the data of a ring that has ended."""
    # The journals are hundreds of megabytes of zeros. As holes, they take no room in the archive or in the tests.
    with tempfile.TemporaryDirectory() as sparse:
        subprocess.run(["cp", "--recursive", "--sparse=always", "earlier-ring", sparse], cwd=work, check=True)
        subprocess.run(["tar", "--sparse", "-czf", archive, "earlier-ring"], cwd=sparse, check=True)


def collections(peer: str) -> None:
    """Stores a collection of each kind. As trees, they have changes and deletes in their buffers."""
    numbers = range(60)
    commands = [
        "HSET many-hash " + " ".join(f"field-{number} {number}" for number in numbers),
        "SADD many-set " + " ".join(f"member-{number}" for number in numbers),
        "ZADD old-name " + " ".join(f"{number}.5 member-{number}" for number in numbers),
        "SADD gone " + " ".join(f"member-{number}" for number in numbers),
        "HSET many-hash long " + "x" * 5000,
        *(f"HDEL many-hash field-{number}" for number in range(5)),
        *(f"SREM many-set member-{number}" for number in range(5)),
        "ZINCRBY old-name 100 member-7",
        "RENAME old-name many-sorted",
        "EXPIREAT many-set 4900000000",
        "DEL gone",
        "RPUSH list " + " ".join(f"job-{number}" for number in numbers),
        "LPOP list 5",
        "LPUSH list first",
        "LINSERT list BEFORE job-30 between",
        "LREM list 1 job-40",
        "LSET list -1 " + "x" * 5000,
        *(f"XADD stream {number + 1}-1 number {number}" for number in numbers),
        "XTRIM stream MAXLEN 55",
        "XDEL stream 30-1 60-1",
        "XADD emptied 7-7 number 0",
        "XDEL emptied 7-7",
    ]
    for typed in commands:
        assert not redis(peer, typed.split()).startswith("-"), typed


def plain_keys(folder: Path, peer: str, work: str) -> None:
    """Stores values and small structures, and waits until all owners have them."""
    puts = [f"put k{number} {number}" for number in range(40)]
    for typed in ["HSET hash name ann", "SADD set x", "ZADD sorted 1.5 x", "MSET from 70 to 30"]:
        assert not redis(peer, typed.split()).startswith("-"), typed
    Path(work, "other.jsonl").write_text('{"database":1,"key":"other","value":"one"}\n')
    for typed in [*puts, "import other.jsonl", "incr count 41", "put deleted x", "del deleted", "verify"]:
        assert answer(folder, peer, ["storectl", *typed.split()], work)[0] == 0, typed


def ring(folder: Path, archive: Path, more: str = "") -> None:
    """Records a ring with a few keys, with a backup and an export of them."""
    with tempfile.TemporaryDirectory() as work, packed_ring(folder, work, archive, more) as peer:
        collections(peer)
        plain_keys(folder, peer, work)
        for typed in ["backup earlier-ring/backup", "export --output earlier-ring/export.jsonl"]:
            assert answer(folder, peer, ["storectl", *typed.split()], work)[0] == 0, typed


def main() -> None:
    """Writes the files `options`, `session`, `ring.tgz` and `trees.tgz` of that version."""
    folder, version = Path(sys.argv[1]).resolve(), sys.argv[2]
    here = Path(__file__).resolve().parent / version
    here.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as work:
        known = [line for program in PROGRAMS for line in options(folder, [program], work)]
        (here / "options").write_text("\n".join(known) + "\n")
        (here / "session").write_text("\n".join(session(folder, work)) + "\n")
    ring(folder, here / "ring.tgz")
    ring(folder, here / "trees.tgz", "--tiny-pages")


if __name__ == "__main__":
    main()
