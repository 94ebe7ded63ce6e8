"""Rules that need no node."""

import inspect
import json
from pathlib import Path

import pytest
from grpc import StatusCode

from thrifty import (
    AsyncClient,
    Client,
    ExhaustedError,
    Get,
    InvalidError,
    OutcomeUnknownError,
    Put,
    UnavailableError,
)
from thrifty._core.pipeline import error_of
from thrifty._core.streams import events_of
from thrifty._core.view import View, segment_of
from thrifty._requests import Transact
from thrifty._settings import Settings
from thrifty.location.v1 import location_pb2 as location
from thrifty.store.v1 import store_pb2 as store


def test_segments_match_the_test_vectors() -> None:
    for vector in json.loads((Path(__file__).parents[3] / "testdata/ring_vectors.json").read_bytes())["vectors"]:
        for count, segment in vector["segment_by_count"].items():
            assert segment_of(vector["key"].encode(), int(count)) == segment


@pytest.mark.parametrize(("phase", "owners"), [(location.PHASE_DUAL, "ba"), (location.PHASE_READ_NEW, "bc")])
def test_owner_in_both_tables_comes_first(phase: location.Phase.ValueType, owners: str) -> None:
    layout = location.Layout(
        kind=location.KIND_STORE,
        epoch=1,
        segments=1,
        phase=phase,
        members=[location.Member(address=address) for address in "abc"],
        current=location.Table(stride=3, owners=[0, 1, 3]),
        next=location.TableChanges(segments=[0], rows=location.Table(stride=3, owners=[2, 1, 3])),
    )
    view = View()
    view.accept("a", layout)
    assert view.owners(b"key") == list(owners)


def test_view_follows_a_forced_removal_and_never_goes_back() -> None:
    view, old = View(), location.Layout(kind=location.KIND_STORE, ring_id=b"old")
    view.accept("a", old)
    view.accept("a", location.Layout(kind=location.KIND_STORE, ring_id=b"new", former_ring_ids=[b"old"]))
    with pytest.raises(UnavailableError, match="another ring"):
        view.accept("b", old)


@pytest.mark.parametrize(
    ("code", "unknown", "of_read", "of_write"),
    [
        (StatusCode.UNAVAILABLE, False, UnavailableError, UnavailableError),
        (StatusCode.UNAVAILABLE, True, UnavailableError, OutcomeUnknownError),
        (StatusCode.RESOURCE_EXHAUSTED, False, ExhaustedError, ExhaustedError),
        (StatusCode.ABORTED, True, UnavailableError, OutcomeUnknownError),
        (StatusCode.INTERNAL, False, UnavailableError, OutcomeUnknownError),
    ],
)
def test_only_a_refusal_means_nothing_was_done(code: StatusCode, unknown: bool, of_read: type, of_write: type) -> None:
    failure = store.Failure(code=code.value[0], outcome_unknown=unknown)
    assert type(error_of(Get("a").message, failure)) is of_read
    assert type(error_of(Put("a", "").message, failure)) is of_write
    assert type(error_of(Transact([], [Get("a")]).message, failure)) is of_read
    assert type(error_of(Transact([], [Get("a"), Put("a", "")]).message, failure)) is of_write


def test_marker_advances_with_the_last_event_of_a_message() -> None:
    message = store.WatchResponse(changes=[store.KeyChange(key=b"a"), store.KeyChange(key=b"b")], marker="new")
    assert [event.marker for event in events_of(message, "old")] == ["old", "new"]


def test_peers_come_from_the_argument_or_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("THRIFTY_PEER", "a, b:1,[::1]")
    assert Settings(None, None, 1).peers == ["a:9900", "b:1", "[::1]:9900"]
    assert Settings(["c"], None, 1).peers == ["c:9900"]


@pytest.mark.parametrize("name", ["THRIFTY_PEERS", "thrifty_peer", "TRIFTY_PEER", "THRIFTY_PERE", "THRIFTY_RING_NAME"])
def test_misspelt_variable_keeps_a_client_from_the_ring_on_this_machine(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv("THRIFTY_PORT", "1")
    monkeypatch.setenv("THRIFTY_PEER_SERVICE_HOST", "a")
    assert Settings(None, None, 1).peers == []
    monkeypatch.setenv(name, "a")
    with pytest.raises(InvalidError, match=f"{name} has no effect: did you mean"):
        Settings(None, None, 1)
    assert Settings(["c"], None, 1).peers == ["c:9900"]


def test_both_clients_take_the_same_arguments() -> None:
    def methods(client: type) -> dict[str, dict[str, inspect.Parameter]]:
        public = {name: method for name, method in vars(client).items() if name[0] != "_"}
        return {name: dict(inspect.signature(method).parameters) for name, method in public.items()}

    asynchronous = methods(AsyncClient)
    # Only the asynchronous client has an event loop that work can block.
    del asynchronous["group"]["max_blocked"], asynchronous["election"]["max_blocked"]
    assert methods(Client) == asynchronous
