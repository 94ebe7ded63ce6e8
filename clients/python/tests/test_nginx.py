"""A client that reaches its node only through nginx, which limits the size of each stream."""

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from rings import Ring, wait_until

from thrifty import Client, OutcomeUnknownError, Put, Written


@contextmanager
def behind_nginx(ring: Ring, folder: Path, settings: str = "") -> Iterator[Client]:
    with socket.create_server((ring.host, 0)) as one, socket.create_server((ring.host, 0)) as other:
        proxy, node = (f"{ring.host}:{free.getsockname()[1]}" for free in (one, other))
    paths = " ".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(f"""
        daemon off; pid pid; events {{}}
        http {{
            access_log off; {paths} {settings}
            server {{ listen {proxy} http2; location / {{ grpc_pass {node}; }} }}
        }}""")
    with subprocess.Popen(["nginx", "-p", folder, "-e", "errors", "-c", "nginx.conf"]) as nginx:
        try:
            wait_until((folder / "pid").exists)
            ring.start(f"--advertise={proxy}", listen=node)
            with ring.client(proxy) as client:
                yield client
        finally:
            nginx.terminate()


def test_writes_go_on_beyond_the_limit_of_a_stream(ring: Ring, tmp_path: Path) -> None:
    with behind_nginx(ring, tmp_path) as client:
        for _ in range(4):
            client.put("one", bytes(600_000))
        results = client.batch(Put(f"many/{i}", bytes(30_000)) for i in range(400))
        assert [result for result in results if not isinstance(result, Written)] == []


@pytest.mark.parametrize(
    "added", ["add_header Connection keep-alive", 'add_header X-Frame-Options "DENY "', 'add_trailer Note " a "']
)
def test_header_that_nginx_adds_against_the_rules_of_http2_is_ignored(ring: Ring, tmp_path: Path, added: str) -> None:
    with behind_nginx(ring, tmp_path, f"{added} always;") as client:
        client.put("a", "apple")
        assert [found.text for found in client.scan()] == ["apple"]


def test_reloads_leave_no_outcome_unknown(ring: Ring, tmp_path: Path) -> None:
    with behind_nginx(ring, tmp_path) as client, ThreadPoolExecutor(16) as pool:

        def connection_after_a_burst() -> object:
            list(pool.map(lambda n: client.transact(lambda tx: tx.increment(str(n))), range(100)))
            return next(iter(client._ring._nodes.values())).connection

        seen = {connection_after_a_burst()}
        for _ in range(3):
            os.kill(int((tmp_path / "pid").read_text()), signal.SIGHUP)
            while (connection := connection_after_a_burst()) in seen:
                pass
            seen.add(connection)
        assert len({found.value for found in client.scan()}) == 1


def test_calls_beyond_the_limit_of_streams_succeed(ring: Ring, tmp_path: Path) -> None:
    with behind_nginx(ring, tmp_path, "http2_max_concurrent_streams 4;") as client, ThreadPoolExecutor(32) as pool:
        assert list(pool.map(client.leader, ["election"] * 100)) == [None] * 100


def test_value_beyond_the_limit_fails_alone(ring: Ring, tmp_path: Path) -> None:
    with behind_nginx(ring, tmp_path) as client:
        results = client.batch([Put("before", "a"), Put("large", bytes(1 << 20)), Put("after", "b")])
        assert list(map(type, results)) == [Written, OutcomeUnknownError, Written]


def test_worker_keeps_its_shards_when_its_stream_is_cut(
    ring: Ring, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        behind_nginx(ring, tmp_path, "client_max_body_size 700;") as client,
        client.group("g", name="a", shards=256, lease=5) as group,
    ):
        wait_until(lambda: len(group.shards) == 256)
        shards = group.shards
        wait_until(lambda: (tmp_path / "errors").read_text().count("too large") >= 2)
        assert not any(shard.is_ending for shard in shards)
    assert caplog.messages == []
