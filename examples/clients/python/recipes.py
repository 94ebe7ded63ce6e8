"""Four common uses of shared state: a job lock, a rate limiter, sessions, and a leader election.

    python recipes.py [HOST:PORT] job NAME SECONDS       runs a job, unless another process runs it
    python recipes.py [HOST:PORT] allow CLIENT LIMIT     allows this many requests of a client in a minute
    python recipes.py [HOST:PORT] login USER             starts a session, and prints its id
    python recipes.py [HOST:PORT] visit SESSION          finds the user of a session, and makes it last longer
    python recipes.py [HOST:PORT] lead NAME              waits until it is the leader, and leads until it is stopped

examples/recipes.rs and node/recipes.mjs do the same. All of them work together.
"""

import secrets
import sys
from contextlib import suppress

from thrifty import Client, ConditionNotMetError, LockLostError, ThriftyError

LEASE_SECONDS = 5  # if the holder of a lock dies, others can take it after this time
WINDOW_SECONDS = 60  # the limit of requests applies to this time
SESSION_SECONDS = 1800  # a session ends after this time without a visit


def job(client: Client, name: str, seconds: float) -> bool:
    """Runs a job, unless another process runs it. Returns whether it ran. Raises `LockLostError` if it was stopped."""
    try:
        with client.lock(f"job/{name}", ttl=LEASE_SECONDS, wait=0) as lock:
            print(f"runs with token {lock.token}", flush=True)
            lock.lost(timeout=seconds)  # the work, which stops if the lock is lost
    except ConditionNotMetError:
        return False
    return True


def allow(client: Client, who: str, limit: int) -> bool:
    """Whether a client may send one more request. The first one makes a counter, which expires after a minute."""
    return client.increment(f"requests/{who}", ttl=WINDOW_SECONDS) <= limit


def login(client: Client, user: str) -> str:
    """Starts a session, and returns its id."""
    session = secrets.token_hex(16)
    client.put(f"session/{session}", user, ttl=SESSION_SECONDS)
    return session


def visit(client: Client, session: str) -> str | None:
    """The user of a session. Each visit makes the session last longer."""
    try:
        client.touch(f"session/{session}", SESSION_SECONDS)
    except ConditionNotMetError:
        return None
    found = client.get(f"session/{session}")
    return found.text if found else None


def lead(client: Client, name: str) -> None:
    """Waits until this process is the leader, and leads for as long as it can."""
    while True:
        with suppress(LockLostError), client.lock(f"leader/{name}", ttl=LEASE_SECONDS) as lock:
            print(f"leads in term {lock.token}", flush=True)
            lock.lost()
        print("leads no longer", flush=True)


def main(arguments: list[str]) -> None:
    with Client(arguments.pop(0) if arguments and ":" in arguments[0] else None) as client:
        match arguments:
            case ["job", name, seconds]:
                if not job(client, name, float(seconds)):
                    sys.exit("another process runs it")
            case ["allow", who, limit]:
                if not allow(client, who, int(limit)):
                    sys.exit("too many requests")
            case ["login", user]:
                print(login(client, user))
            case ["visit", session]:
                if (visitor := visit(client, session)) is None:
                    sys.exit("no such session")
                print(visitor)
            case ["lead", name]:
                lead(client, name)
            case _:
                sys.exit("usage: job NAME SECONDS | allow CLIENT LIMIT | login USER | visit SESSION | lead NAME")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except ThriftyError as error:
        sys.exit(str(error))
