"""Exit, Ctrl-C and fork."""

import os
import subprocess
import sys
from textwrap import dedent

from rings import TIMEOUT, Ring

from thrifty import Client


def run(ring: Ring, script: str) -> subprocess.CompletedProcess[str]:
    start = f"import os, signal, thrifty\nclient = thrifty.Client({ring.peers}, timeout={TIMEOUT})\n"
    command = [sys.executable, "-W", "ignore:This process", "-c", start + dedent(script)]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT)


def test_interpreter_exits_quietly_without_close(shared: Ring, key: str) -> None:
    script = f"""
        watch, lock = client.watch("a"), client.lock("{key}")
        next(watch), lock.__enter__()
    """
    ended = run(shared, script)
    assert (ended.returncode, ended.stderr) == (0, "")


def test_ctrl_c_ends_a_wait_and_releases_the_lock(shared: Ring, client: Client, key: str) -> None:
    script = f"""
        import threading
        signal.signal(signal.SIGINT, signal.default_int_handler)
        with client.lock("{key}", ttl=3600):
            threading.Timer(0.1, os.kill, [os.getpid(), signal.SIGINT]).start()
            list(client.watch("a"))
    """
    assert run(shared, script).stderr.endswith("KeyboardInterrupt\n")
    assert client.get(key) is None


def test_fork_works_before_the_first_request_and_is_refused_after_it(shared: Ring, key: str) -> None:
    script = f"""
        for _ in range(2):
            if os.fork() == 0:
                try:
                    print(client.increment("{key}"))
                except thrifty.InvalidError as error:
                    print("forked" in str(error))
                raise SystemExit
            assert os.wait()[1] == 0
            print(client.increment("{key}"), flush=True)
    """
    ended = run(shared, script)
    assert (ended.stdout.split(), ended.stderr) == (["1", "2", "True", "3"], "")
