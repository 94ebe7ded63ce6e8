"""Encryption and users."""

from pathlib import Path

import pytest
from rings import TIMEOUT, Ring, storectl, value, wait_until

from thrifty import DeniedError, NoNodeError


@pytest.fixture
def certs(ring: Ring, tmp_path: Path, silent: str) -> Path:
    """Starts a node that can't be reached at its address in the layout, as behind a port mapping."""
    storectl("--ring", ring.name, "tls", "init", tmp_path / "certs")
    ring.start("--advertise", silent, tls=tmp_path / "certs/node")
    return tmp_path / "certs"


def test_only_a_certificate_of_the_ring_works(ring: Ring, certs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storectl("--ring", ring.name, "tls", "init", certs.parent / "other")
    for tls in None, certs.parent / "other/client":
        with pytest.raises((NoNodeError, DeniedError)):
            ring.client(tls=tls, timeout=0.2).put("a", "wrong")
    monkeypatch.setenv("THRIFTY_TLS", str(certs / "client"))
    client = ring.client()
    client.put("a", "apple", if_absent=True)
    assert [found.text for found in client.scan()] == ["apple"]


def user(ring: Ring, certs: Path, *arguments: str | Path) -> None:
    storectl("--peer", ring.peers[0], "--tls", certs / "admin", "user", *arguments)


def test_user_has_its_rights_until_it_is_removed(ring: Ring, certs: Path) -> None:
    user(ring, certs, "add", "jobs", "--right", "write", "--prefix", "jobs/", "--save", certs / "jobs")
    client = ring.client(tls=certs / "jobs")
    watch = client.watch("jobs/1")
    assert next(watch).type == "reset"
    with pytest.raises(DeniedError):
        client.put("a", "apple")
    with pytest.raises(DeniedError):
        next(client.watch("a"))

    for _ in range(2):  # The second new token ends the first one.
        user(ring, certs, "token", "jobs", "--save", certs / "jobs")
    client.put("jobs/1", "waiting")
    assert next(event.found for event in watch if event.type == "put").text == "waiting"

    user(ring, certs, "rm", "jobs")
    with pytest.raises(DeniedError):
        client.put("jobs/1", "done")
    with pytest.raises(DeniedError):
        list(watch)


def test_worker_needs_the_right_to_write_and_a_router_to_read(ring: Ring, certs: Path) -> None:
    for right in "read", "write":
        user(ring, certs, "add", right, "--right", right, "--prefix", "jobs/", "--save", certs / right)
    reader, writer = ring.client(tls=certs / "read"), ring.client(tls=certs / "write")
    with pytest.raises(DeniedError), reader.election("jobs", name="a"):
        pass
    with pytest.raises(DeniedError):
        reader.router("other").workers()
    with writer.election("jobs", name="a") as group, group.hold("key") as shard:
        shard.put("state", "saved")
        assert wait_until(lambda: reader.router("jobs").owner("key")) == reader.leader("jobs")


def test_idle_client_follows_its_token(ring: Ring, certs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("thrifty._core.ring.REFRESH_INTERVAL", TIMEOUT)  # So the next request causes the next ping.
    user(ring, certs, "add", "jobs", "--right", "write", "--save", certs / "jobs")
    client = ring.client(tls=certs / "jobs")
    client.put("a", "apple")
    for _ in range(2):
        user(ring, certs, "token", "jobs", "--save", certs / "jobs")
    wait_until(lambda: not client._ring._nodes[ring.peers[0]].is_alive)
    assert value(client, "a") == b"apple"
