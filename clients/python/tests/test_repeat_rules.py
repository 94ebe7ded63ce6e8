"""The rules for windows, repeats and silent nodes. They need no node."""

from itertools import product
from pathlib import Path

import pytest
from grpc import StatusCode

from thrifty import Delete, Get, Put
from thrifty._core.repeats import TICK, Attempts, Liveness, Outcome, Windows, is_repeatable, outcome_of
from thrifty._requests import Increment, Touch, Transact
from thrifty.store.v1 import store_pb2 as pb

CASES = (Path(__file__).parents[3] / "testdata/repeat_cases.txt").read_text().splitlines()

HLC = (1_800_000_000_000 << 16) + 7

REFUSED = pb.Failure(code=StatusCode.UNAVAILABLE.value[0], reason=pb.REASON_WINDOW_REFUSED)
STOPPING = pb.Failure(code=StatusCode.UNAVAILABLE.value[0], node_stops=True)
OVERLOADED = pb.Failure(code=StatusCode.RESOURCE_EXHAUSTED.value[0], reason=pb.REASON_OVERLOADED)
NOT_MET = pb.Failure(code=StatusCode.FAILED_PRECONDITION.value[0], condition_not_met=True)
NO_NUMBER = pb.Failure(code=StatusCode.FAILED_PRECONDITION.value[0])
UNKNOWN = pb.Failure(code=StatusCode.ABORTED.value[0], outcome_unknown=True)


def test_only_writes_of_one_key_at_quorum_are_repeatable() -> None:
    for write in Put("a", ""), Delete("a", if_exists=True), Increment("a", 1, None), Touch("a", 1, ...):
        assert is_repeatable(write.message)
    falls_back = Put("a", "")
    falls_back.message.put.options.fallback_to_one = True
    others = Put("a", "", consistency="one"), Delete("a", consistency="all"), Get("a"), Transact([], [Put("a", "")])
    for other in (*others, falls_back):
        assert not is_repeatable(other.message)


@pytest.mark.parametrize(("elapsed", "floor_ms", "ceiling_ms"), [(0, 0, 1000), (1, 0, 2000), (60.5, 59_500, 61_500)])
def test_window_follows_the_last_write(elapsed: float, floor_ms: int, ceiling_ms: int) -> None:
    windows = Windows()
    assert windows.new(9, 0) is None
    windows.saw_write(HLC + 1, 5)
    windows.saw_write(HLC, 10)
    windows.saw_epoch(4)
    windows.saw_epoch(3)
    expected = pb.Window(id=9, epoch=4, floor=HLC + (floor_ms << 16), ceiling=HLC + (ceiling_ms << 16))
    assert windows.new(9, 10 + elapsed) == expected


@pytest.mark.parametrize(("timeout_ms", "ceiling_ms"), [(2000, 3000), (60_000, 9000)])
def test_window_has_room_for_a_slow_upload(timeout_ms: int, ceiling_ms: int) -> None:
    windows = Windows()
    windows.saw_write(HLC, 10)
    assert windows.new(9, 10, 1_000_000, timeout_ms) == pb.Window(id=9, floor=HLC, ceiling=HLC + (ceiling_ms << 16))


def test_after_a_refusal_windows_need_a_second_and_a_new_reading() -> None:
    windows = Windows()
    windows.saw_write(HLC, 10)
    windows.refused(10)
    assert windows.new(9, 12) is None
    windows.saw_write(HLC, 10.5)
    assert windows.new(9, 10.9) is None
    assert windows.new(9, 11)


def test_outcome_of_each_failure() -> None:
    failures = [None, REFUSED, STOPPING, OVERLOADED, NOT_MET, NO_NUMBER, UNKNOWN]
    outcomes = [outcome_of(failure, is_sent=True).name for failure in failures]
    assert outcomes == ["LOST", "REFUSED", "REFUSED", "OVERLOADED", "REJECTED", "REJECTED", "UNKNOWN"]
    assert outcome_of(None, is_sent=False) is Outcome.UNSENT


@pytest.mark.parametrize("case", [line for line in CASES if line and not line.startswith("#")])
def test_cases_of_all_clients(case: str) -> None:
    text, expected = case.split(" => ")
    events = [event.rpartition(" ") for event in text.split(", ")]
    for names in product(*(names.split("|") for _, _, names in events)):
        attempts, counts = Attempts(), False
        for (number, _, _), name in zip(events, names, strict=True):
            assert not counts, names
            if name == "repeat":
                attempts.begin()
            elif name == "silent":
                attempts.silent(int(number))
            else:
                counts = attempts.ended(int(number), Outcome[name.upper()])
        steps = " ".join(attempts.step(has_time=has_time).name.lower() for has_time in (True, False))
        assert ("counts" if counts else steps) == expected, names


def test_quiet_node_is_pinged_and_then_silent_until_it_answers() -> None:
    liveness, states = Liveness(0), []
    liveness.begin(10)
    for now in 10.04, 10.08, 10.12, 10.16:
        liveness.tick(now)
        states.append((liveness.needs_ping, liveness.is_silent))
    assert states == [(False, False), (True, False), (True, False), (True, True)]
    liveness.begin(11)
    liveness.tick(11 + TICK)
    assert liveness.is_silent
    liveness.heard(12)
    assert (liveness.needs_ping, liveness.is_silent) == (False, False)


def test_blocked_client_does_not_blame_the_node() -> None:
    liveness = Liveness(0)
    liveness.begin(10)
    liveness.tick(20)
    assert not liveness.is_silent


@pytest.mark.parametrize(("took", "limit"), [(0.01, 0.15), (0.1, 0.2), (5, 1)])
def test_slow_answer_raises_the_limit_for_a_while(took: float, limit: float) -> None:
    liveness = Liveness(0)
    liveness.answered(10.5 - took, 10.5)
    liveness.answered(10.6, 10.6)
    assert [liveness.limit(now) for now in (10.7, 11.5, 12.5)] == pytest.approx([limit, limit, 0.15])


@pytest.mark.parametrize(("request_bytes", "limit"), [(32 << 10, 0.15), (1 << 20, 1)])
def test_large_request_raises_the_limit_while_it_waits(request_bytes: int, limit: float) -> None:
    liveness = Liveness(0)
    liveness.sent(request_bytes)
    assert liveness.limit(10) == limit
    liveness.ended(request_bytes)
    assert liveness.limit(10) == 0.15


@pytest.mark.parametrize(("ticks", "is_silent"), [(38, False), (42, True)])
def test_download_may_stall_for_a_second(ticks: int, is_silent: bool) -> None:
    liveness = Liveness(0)
    liveness.begin(10)
    for tick in range(ticks):
        liveness.tick(10 + tick * TICK, is_downloading=True)
    assert liveness.is_silent == is_silent


def test_limit_has_room_for_two_of_the_shortest_round_trips() -> None:
    liveness = Liveness(0.3)
    assert liveness.limit(10) == pytest.approx(0.75)
    liveness.answered(10, 10.2)
    liveness.answered(10, 10.9)
    assert liveness.limit(20) == pytest.approx(0.55)
