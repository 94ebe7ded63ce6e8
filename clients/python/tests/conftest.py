import os
import secrets
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from rings import Ring

from thrifty import Client

for name in [name for name in os.environ if name.startswith("THRIFTY_") or name == "RUST_LOG"]:
    del os.environ[name]


@pytest.fixture
def ring(tmp_path: Path) -> Iterator[Ring]:
    """A ring without nodes, for one test."""
    with closing(Ring(tmp_path)) as ring:
        yield ring


@pytest.fixture
def three(ring: Ring) -> Ring:
    for _ in range(3):
        ring.start()
    return ring


@pytest.fixture(scope="session")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ring]:
    """A ring for the tests that don't harm it."""
    with closing(Ring(tmp_path_factory.mktemp("shared"))) as ring:
        ring.start()
        yield ring


@pytest.fixture
def client(shared: Ring) -> Iterator[Client]:
    with shared.client() as client:
        yield client


@pytest.fixture
def key() -> str:
    return secrets.token_hex(8)


@pytest.fixture
def silent(ring: Ring) -> Iterator[str]:
    """An address that accepts connections, and never answers."""
    with socket.create_server((ring.host, 0)) as listener:
        yield f"{ring.host}:{listener.getsockname()[1]}"
