"""The rules of a worker, and its settings. They need no node."""

import math
from pathlib import Path
from typing import Any, cast

import pytest

from thrifty import Client, InvalidError, Owner, Worker
from thrifty._core.group.table import Table
from thrifty._core.group.worker import Abandon, HandOver, Order, Reconnect, Rules, Send, Start
from thrifty._core.group.writer import Attempted, Writer
from thrifty.group.v1 import group_pb2 as pb


def response(answers: str, renewed: str, revision: str, *grants: str) -> pb.WorkResponse:
    numbers = (map(int, grant.split(":")) for grant in grants)
    granted = [pb.Grant(shard=shard, token=token, revoked=bool(revoked)) for shard, token, revoked in numbers]
    return pb.WorkResponse(answers_ms=int(answers), renewed=renewed == "1", revision=int(revision), grants=granted)


def shown(order: Order) -> str:
    match order:
        case Send(sent, revision, holding, is_leaving, returning, error):
            last = error[:1] if error else ()
            lists = " ".join(f"[{' '.join(map(str, sorted(shards)))}]" for shards in (holding, returning, last))
            return f"send {sent} {revision} {is_leaving:d} {lists}"
        case Reconnect():
            return "reconnect"
        case Start(shard, token):
            return f"start {shard} {token}"
        case HandOver(shard):
            return f"hand_over {shard}"
        case Abandon(shard):
            return f"abandon {shard}"


def test_worker_does_what_that_of_the_rust_core_has_done() -> None:
    """crates/core/tests/groups/traces.rs describes the file."""
    rules = Rules(0)
    for line in (Path(__file__).parents[3] / "testdata/worker_traces.txt").read_text().splitlines():
        given, _, expected = line.partition(" => ")
        time, *call = given.split()
        now, orders = int(time), list[Order]()
        match call:
            case ["new", lease]:
                rules = Rules(int(lease))
                continue
            case ["connected"]:
                rules.connected(now)
            case ["assigned", *words]:
                orders = rules.assigned(response(*words), now)
            case ["finished", shard]:
                rules.finished(int(shard))
            case ["give_back", shard]:
                rules.give_back(int(shard), "broken")
            case ["leave"]:
                orders = rules.leave()
        more, due = rules.advance(now)
        done = ", ".join(sorted(map(shown, orders + more)))
        assert f"{done}; {rules.until}; {'never' if due == math.inf else due}" == expected, line


def test_writer_does_what_that_of_the_rust_core_has_done() -> None:
    writer = Writer()
    for line in (Path(__file__).parents[3] / "testdata/writer_traces.txt").read_text().splitlines():
        given, expected = line.split(" => ")
        time, call = given.split()
        then = "repeat"
        if call == "begin":
            writer.begin()
        else:
            then = writer.attempted(cast(Attempted, call), int(time))
        assert f"{then}; {writer.sequence}" == expected, line


def test_table_follows_changes_and_earlier_tables_stay() -> None:
    a, b = (pb.Worker(name=name, weight=1, state=pb.WORKER_STATE_ACTIVE) for name in "ab")
    first = Table.empty().after(pb.Group(shards=2, workers=[b, a], holders=[pb.Holder(shard=1, worker="a", token=5)]))
    b.state = pb.WORKER_STATE_AWAY
    second = first.after(pb.Group(shards=2, workers=[b], gone=["a"], holders=[pb.Holder(shard=1)]))
    assert first.active_workers() == [Worker("a", "", {}, 1), Worker("b", "", {}, 1)]
    assert (first.holder(0), first.holder(1)) == (None, Owner("a", "", {}, 1, 5))
    assert (second.active_workers(), second.holder(1)) == ([], None)


async def async_run(_: object) -> None:
    pass


@pytest.mark.parametrize(
    "settings",
    [
        *({"group": group} for group in ("", "a/b", "-a", "ä", "a\n", "a" * 129, None)),
        *({"name": name} for name in ("", "a\nb", "a" * 2049, 7)),
        *({"labels": labels} for labels in ({"a": 1}, ["a"], {str(n): "" for n in range(65)}, {"a": "b" * 2047})),
        {"labels": {"": "a"}},
        *({"weight": weight} for weight in (0, 1_000_001, 1.5)),
        *({"shards": shards} for shards in (0, 3, 8192)),
        *({"lease": lease} for lease in (0, 0.999, 3601, math.nan, "10")),
        {"grace": -1},
        {"handover": math.inf},
        {"run": "work"},
        {"run": async_run},
    ],
)
def test_bad_settings_are_refused_before_any_call(silent: str, settings: dict[str, Any]) -> None:
    with Client(silent) as client, pytest.raises(InvalidError), client.group(**{"group": "g", "name": "a", **settings}):
        pass
