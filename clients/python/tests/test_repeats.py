"""What the client sends when a node fails or is slow. The nodes are mocks, so that each test decides their answers."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import grpc
import pytest
from proxy import Proxy
from rings import TIMEOUT, value, wait_until
from test_repeat_rules import HLC, NOT_MET, OVERLOADED, REFUSED, UNKNOWN

from thrifty import Client, ConditionNotMetError, ExhaustedError, OutcomeUnknownError, Put, RefusedError
from thrifty._core import thread
from thrifty._core.clock import monotonic
from thrifty.location.v1 import location_pb2 as location
from thrifty.store.v1 import store_pb2 as pb

LARGE = bytes(1 << 20)
UPGRADE = "upgrade the ring to 0.7.0 first"


class Mock:
    """A node. It treats each request by the next step of `script`, and succeeds when that is empty."""

    def __init__(self, layout: location.Layout) -> None:
        self.takes_windows = True
        self.script: list[Callable[[grpc.ServicerContext], pb.Failure | None]] = []
        self.requests: list[pb.PipelinedRequest] = []
        self.value = b""  # Of all keys.
        self.unresponsive: list[bytes] = []
        self.runs = threading.Event()
        self.runs.set()
        self.layout = layout
        get_layout: Any = grpc.unary_unary_rpc_method_handler(self._get_layout)
        pipeline: Any = grpc.stream_stream_rpc_method_handler(self._pipeline)
        scan: Any = grpc.unary_stream_rpc_method_handler(self._scan)
        handlers = [
            grpc.method_handlers_generic_handler("thrifty.location.v1.LocationService", {"GetLayout": get_layout}),
            grpc.method_handlers_generic_handler("thrifty.store.v1.StoreService", {"Pipeline": pipeline, "Scan": scan}),
        ]
        self.server = grpc.server(ThreadPoolExecutor(16), handlers)
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def hang(self, _: grpc.ServicerContext) -> None:
        self.runs.clear()
        self.runs.wait()

    def _get_layout(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        self.runs.wait()
        report = location.GetLayoutResponse(layout=self.layout, epoch=self.layout.epoch, unresponsive=self.unresponsive)
        return report.SerializeToString()

    def _scan(self, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        yield pb.ScanResponse(items=[pb.ScanItem(key=b"a", value=self.value)]).SerializeToString()

    def _pipeline(self, frames: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        context.send_initial_metadata((("thrifty-windows" if self.takes_windows else "other", "1"),))
        for frame in frames:
            yield pb.PipelineResponse(age_us=1).SerializeToString()  # As during a slow upload.
            for request in pb.PipelineRequest.FromString(frame).requests:
                self.requests.append(request)
                response = pb.PipelinedResponse(number=request.number)
                if failure := self.script and self.script.pop(0)(context):
                    response.failure.CopyFrom(failure)
                else:
                    getattr(response, str(request.WhichOneof("request"))).version.hlc = HLC
                    if request.HasField("get"):
                        response.get.value = self.value
                yield pb.PipelineResponse(responses=[response]).SerializeToString()


def cut(context: grpc.ServicerContext) -> None:
    context.abort(grpc.StatusCode.UNAVAILABLE, "the stream broke")


@pytest.fixture
def nodes() -> Iterator[list[Mock]]:
    """The owners of all keys, in their order."""
    table = location.Table(stride=3, owners=[0, 1, 2])
    layout = location.Layout(kind=location.KIND_STORE, ring_id=b"ring", epoch=5, segments=1, current=table)
    nodes = [Mock(layout) for _ in range(3)]
    layout.members.extend(location.Member(id=node.address.encode(), address=node.address) for node in nodes)
    yield nodes
    for node in nodes:
        node.runs.set()
        node.server.stop(None).wait()


@pytest.fixture
def client(nodes: list[Mock], monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    # On a busy machine, a node must neither lose its place nor seem silent.
    monkeypatch.setattr("thrifty._core.ring.HEAD_START", TIMEOUT)
    monkeypatch.setattr("thrifty._core.repeats.MIN_SILENCE", 1.0)
    with Client(nodes[0].address, timeout=TIMEOUT) as client:
        yield client


@pytest.fixture
def behind_slow_link(nodes: list[Mock], client: Client) -> Iterator[Client]:
    """A client that needs more than two seconds for a value from the first owner. The others have empty values."""
    with closing(Proxy("127.0.0.1", nodes[0].address)) as proxy:
        proxy.is_slow, nodes[0].value, nodes[0].layout.members[0].address = True, LARGE, proxy.address
        yield client


def repeat_of(request: pb.PipelinedRequest) -> pb.Window:
    assert request.HasField("window")
    assert not request.window.is_repeat
    repeat = pb.Window(is_repeat=True)
    repeat.MergeFrom(request.window)
    return repeat


def test_only_single_writes_after_the_first_get_windows(client: Client, nodes: list[Mock]) -> None:
    for _ in range(3):
        client.increment("a")
    client.batch([Put("a", "")])
    client.put("a", "", consistency="one")
    requests = nodes[0].requests
    assert [request.HasField("window") for request in requests] == [False, True, True, False, False]
    assert requests[1].window.id != requests[2].window.id
    assert requests[1].window.epoch == 5


def test_ring_of_old_nodes_is_refused_and_gets_no_request(client: Client, nodes: list[Mock]) -> None:
    for node in nodes:
        node.takes_windows = False
    with pytest.raises(RefusedError, match=UPGRADE):
        client.increment("a")
    assert [node.requests for node in nodes] == [[], [], []]


def test_other_members_serve_the_keys_of_an_old_node(client: Client, nodes: list[Mock]) -> None:
    nodes[0].takes_windows = False
    client.increment("a")
    client.increment("a")
    assert nodes[0].requests == []


def test_repeat_passes_over_a_node_without_the_header(client: Client, nodes: list[Mock]) -> None:
    nodes[1].takes_windows = False
    client.increment("a")
    nodes[0].script = [nodes[0].hang]
    client.increment("a")
    assert nodes[1].requests == []
    assert [request.window for request in nodes[2].requests] == [repeat_of(nodes[0].requests[1])]


def test_write_is_retried_after_overload_but_not_on_full_disks(client: Client, nodes: list[Mock]) -> None:
    nodes[0].script = [lambda _: OVERLOADED]
    client.put("a", "")
    assert sum(len(node.requests) for node in nodes) == 2
    for node in nodes:
        node.script = [lambda _: pb.Failure(code=OVERLOADED.code)]
    with pytest.raises(ExhaustedError):
        client.put("a", "")
    assert sum(len(node.requests) for node in nodes) == 3


def test_repeats_go_on_after_refusals_until_one_counts(client: Client, nodes: list[Mock]) -> None:
    client.increment("a")
    for node in nodes:
        node.script = [lambda _: REFUSED, lambda _: OVERLOADED, lambda _: NOT_MET]
    nodes[0].script.insert(0, cut)
    with pytest.raises(ConditionNotMetError):
        client.put("a", "", if_absent=True)
    _, first, *repeats = [request for node in nodes for request in node.requests]
    assert len(repeats) >= 3
    assert all(each.window == repeat_of(first) for each in repeats)


@pytest.mark.parametrize("late_answer", [None, NOT_MET, REFUSED])
def test_after_an_unknown_repeat_only_a_success_counts(
    client: Client, nodes: list[Mock], late_answer: pb.Failure | None
) -> None:
    def answer_late(context: grpc.ServicerContext) -> pb.Failure | None:
        nodes[0].hang(context)
        return late_answer

    client.increment("a")
    for node in nodes:
        node.script = [lambda _: UNKNOWN]
    nodes[0].script.insert(0, answer_late)
    with ThreadPoolExecutor() as pool:
        put = pool.submit(client.put, "a", "", if_absent=True)
        wait_until(lambda: nodes[1].requests or nodes[2].requests)
        nodes[0].runs.set()
        assert isinstance(put.exception(), OutcomeUnknownError if late_answer else type(None))


def test_write_begins_again_if_all_its_attempts_are_refused_for_overload(client: Client, nodes: list[Mock]) -> None:
    def refuse_late(context: grpc.ServicerContext) -> pb.Failure:
        nodes[0].hang(context)
        return OVERLOADED

    client.increment("a")
    for node in nodes:
        node.script = [lambda _: OVERLOADED] * 1000
    nodes[0].script = [refuse_late]
    with ThreadPoolExecutor() as pool:
        put = pool.submit(client.put, "a", "")
        wait_until(lambda: nodes[1].requests or nodes[2].requests)
        nodes[0].runs.set()
        put.result()
    assert [request.window.is_repeat for request in nodes[0].requests] == [False] * 3


def test_write_that_is_answered_as_unknown_is_not_repeated(client: Client, nodes: list[Mock]) -> None:
    client.increment("a")
    nodes[0].script = [lambda _: UNKNOWN]
    with pytest.raises(OutcomeUnknownError):
        client.increment("a")
    assert [len(node.requests) for node in nodes] == [2, 0, 0]


def test_write_whose_window_is_refused_is_sent_without_one(client: Client, nodes: list[Mock]) -> None:
    client.increment("a")
    nodes[0].script = [lambda _: REFUSED]
    client.increment("a")
    assert [request.HasField("window") for request in nodes[0].requests] == [False, True, False]


def test_read_and_later_requests_leave_a_silent_node(client: Client, nodes: list[Mock]) -> None:
    client.increment("a")
    nodes[0].script = [nodes[0].hang]
    assert client.get("a")
    client.put("a", "", consistency="one")
    assert sum(len(node.requests) for node in nodes[1:]) == 2


def test_read_stays_with_its_node_while_the_answer_arrives(
    behind_slow_link: Client, nodes: list[Mock], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("thrifty._core.exchange.READ_SHARE", 2 / TIMEOUT)
    assert value(behind_slow_link, "a") == LARGE
    assert [len(node.requests) for node in nodes] == [1, 0, 0]
    assert behind_slow_link._ring._nodes[nodes[0].layout.members[0].address].pipeline.is_open


def test_scan_stays_with_its_node_while_a_page_arrives(
    behind_slow_link: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("thrifty._core.streams.STALLED", 1.0)
    behind_slow_link.put("a", "")  # That brings the layout.
    assert [found.value for found in behind_slow_link.scan()] == [LARGE]


def test_pipeline_reports_a_large_request_until_it_ends(client: Client, nodes: list[Mock]) -> None:
    client.put("a", "")
    liveness, counts = client._ring._nodes[nodes[0].address].pipeline._liveness, []
    nodes[0].script = [lambda _: counts.append(liveness._large_requests)]
    client.put("a", LARGE)
    assert (counts, liveness._large_requests) == ([1], 0)
    assert nodes[0].requests[1].window.ceiling > HLC + (9000 << 16)


def test_requests_pass_over_an_owner_while_the_ring_reports_it(client: Client, nodes: list[Mock]) -> None:
    for node in nodes:
        node.unresponsive = [nodes[0].address.encode()]
    client.increment("a")
    assert [len(node.requests) for node in nodes] == [0, 1, 0]
    for node in nodes:
        node.unresponsive = []
    wait_until(lambda: client.increment("a") is not None and nodes[0].requests)


def test_request_waits_a_round_trip_for_the_ping_of_the_first_owner(
    client: Client, nodes: list[Mock], monkeypatch: pytest.MonkeyPatch
) -> None:
    client.increment("a")
    first, second = (client._ring._node(node.address) for node in nodes[:2])
    thread.run(client._ring.choose([second.address], (), monotonic() + TIMEOUT))
    monkeypatch.setattr("thrifty._core.ring.HEAD_START", 0)
    first.pipeline._liveness.round_trip = TIMEOUT
    first.pipeline.answered_at = 0  # As after an idle time.
    client.increment("a")
    assert len(nodes[0].requests) == 2
