"""Exit, Ctrl-C, fork and greenlets."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest
from rings import TIMEOUT, Ring

from thrifty import Client


def run(ring: Ring, script: str, first: str = "") -> subprocess.CompletedProcess[str]:
    start = f"{first}\nimport os, signal, thrifty\nclient = thrifty.Client({ring.peers}, timeout={TIMEOUT})\n"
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


def test_children_survive_if_another_channel_came_before_the_first_request(shared: Ring, key: str) -> None:
    script = f"""
        import grpc
        other = grpc.insecure_channel("{shared.peers[0]}")
        for _ in range(40):
            client.increment("{key}")
            if os.fork() == 0:
                os._exit(0)
            assert os.wait()[1] == 0
    """
    ended = run(shared, script)
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.parametrize(
    "patch", ["gevent.monkey.patch_all()", "gevent.monkey.patch_all(thread=False)", "eventlet.monkey_patch()"]
)
def test_request_among_greenlets_fails_at_once_with_advice(shared: Ring, patch: str) -> None:
    module = patch.rpartition(".")[0]
    ended = run(shared, "with client: client.get('a')", first=f"import {module}; {patch}")
    error = ended.stderr.splitlines()[-1]
    assert f"InvalidError: nothing was done, because {module.partition('.')[0]} has patched" in error
    assert "gunicorn -k gthread" in error
