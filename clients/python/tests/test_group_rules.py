"""The rules of a worker, and its settings. They need no node."""

import math
from typing import Any

import pytest

from thrifty import Client, InvalidError, Owner, Worker
from thrifty._core.group.table import Table
from thrifty._core.group.worker import Abandon, HandOver, Reconnect, Rules, Send, Start
from thrifty.group.v1 import group_pb2 as pb

LEASE = 1000


def response(answers: int, revision: int, *grants: tuple[int, int, bool], renewed: bool = True) -> pb.WorkResponse:
    granted = [pb.Grant(shard=shard, token=token, revoked=revoked) for shard, token, revoked in grants]
    return pb.WorkResponse(answers_ms=answers, renewed=renewed, revision=revision, grants=granted)


@pytest.fixture
def rules() -> Rules:
    """Has asked at 100, and works on shard 7 with token 5."""
    rules = Rules(LEASE)
    rules.connected(100)
    assert rules.advance(100) == ([Send(100, 0, (), False)], 2100)
    assert rules.assigned(response(100, 5, (7, 5, False)), 150) == [Start(7, 5)]
    return rules


def test_lease_counts_from_before_the_request(rules: Rules) -> None:
    assert rules.until == 100 + LEASE


def test_renewals_are_regular_and_silence_leads_to_another_node(rules: Rules) -> None:
    assert rules.advance(299) == ([], 300)
    assert rules.advance(300) == ([Send(300, 5, (7,), False)], 500)
    assert rules.assigned(response(100, 5, (7, 5, False)), 400) == []  # It answers the request before.
    assert rules.advance(500) == ([Reconnect()], 1100)
    assert rules.advance(600) == ([], 1100)
    rules.connected(700)
    assert rules.advance(700) == ([Send(700, 5, (7,), False)], 900)


@pytest.mark.parametrize("ignored", [response(300, 5, (7, 5, False), renewed=False), response(300, 4)])
def test_refusal_or_older_revision_renews_nothing(rules: Rules, ignored: pb.WorkResponse) -> None:
    assert rules.assigned(ignored, 350) == []
    assert rules.until == 1100


def test_worker_without_a_lease_is_silent_until_its_work_has_ended(rules: Rules) -> None:
    assert rules.advance(1100) == ([Abandon(7)], math.inf)
    assert rules.advance(1200) == ([], math.inf)
    rules.finished(7)
    assert rules.advance(1300) == ([Send(1300, 5, (), False)], 3300)
    assert rules.advance(3300) == ([Reconnect()], math.inf)


def test_late_renewal_does_not_bring_a_shard_back(rules: Rules) -> None:
    assert rules.assigned(response(900, 5, (7, 5, False)), 1100) == [Abandon(7)]
    assert rules.until == 1100  # It is ignored while the work has not ended.
    rules.finished(7)
    assert rules.assigned(response(900, 6, (7, 5, False)), 1150) == []
    assert rules.assigned(response(900, 8, (7, 8, False)), 1200) == [Start(7, 8)]


def test_grant_without_a_lease_waits_for_one() -> None:
    rules = Rules(LEASE)
    assert rules.assigned(response(100, 5, (7, 5, False)), 1100) == []
    assert rules.assigned(response(1100, 5, (7, 5, False)), 1150) == [Start(7, 5)]


def test_revoked_shard_is_released_when_it_is_finished(rules: Rules) -> None:
    assert rules.assigned(response(100, 6, (7, 5, True)), 160) == [HandOver(7)]
    assert rules.assigned(response(100, 6, (7, 5, True)), 170) == []
    rules.finished(7)
    assert rules.advance(180) == ([Send(180, 6, (), False)], 300)


def test_shard_is_listed_as_returning_until_it_is_revoked(rules: Rules) -> None:
    rules.give_back(7)
    assert rules.assigned(response(100, 5, (7, 5, False)), 160) == []
    assert rules.advance(160) == ([Send(160, 5, (7,), False, returning=(7,))], 300)
    assert rules.assigned(response(160, 6, (7, 5, True)), 170) == [HandOver(7)]
    assert rules.advance(300) == ([Send(300, 6, (7,), False)], 500)


@pytest.mark.parametrize("grants", [[], [(7, 6, False)]])
def test_shard_whose_token_is_not_granted_is_abandoned(rules: Rules, grants: list[tuple[int, int, bool]]) -> None:
    assert rules.assigned(response(100, 6, *grants), 160) == [Abandon(7)]
    assert rules.leave() == []


def test_grant_that_arrives_revoked_is_released_at_once(rules: Rules) -> None:
    assert rules.assigned(response(100, 7, (7, 5, False), (8, 6, True)), 160) == []
    assert rules.advance(160) == ([Send(160, 7, (7,), False)], 300)


def test_worker_that_leaves_begins_nothing(rules: Rules) -> None:
    assert rules.leave() == [HandOver(7)]
    assert rules.assigned(response(100, 6, (7, 5, False), (8, 6, False)), 160) == []
    assert rules.advance(160) == ([Send(160, 6, (7,), True)], 300)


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
