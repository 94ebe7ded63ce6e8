"""The fixtures of thrifty.

pytest loads this module before any conftest.py, in every project. So it is outside the package, and imports that only
when a test needs it. Otherwise `ssl` would be imported before a conftest.py could patch it for gevent.

PYTEST_DONT_REWRITE: without this word, pytest warns if a program imports this module before it calls `pytest.main`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from thrifty import Client
    from thrifty.testing import Ring


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "thrifty(nodes=1): the number of nodes of the fixture thrifty_ring")


@pytest.fixture
def thrifty_ring(request: pytest.FixtureRequest) -> Iterator[Ring]:
    """An empty ring for one test. Clients without `peers` that are made during the test connect to it."""
    from thrifty.testing import Ring

    marker = request.node.get_closest_marker("thrifty", pytest.mark.thrifty.mark)
    with Ring(*marker.args, **marker.kwargs) as ring, pytest.MonkeyPatch.context() as patch:
        for name, value in ring.env.items():
            patch.setenv(name, value)
        yield ring


@pytest.fixture
def thrifty_client(thrifty_ring: Ring) -> Client:
    """A client of `thrifty_ring`."""
    return thrifty_ring.client()
