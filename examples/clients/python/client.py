"""Calls thrifty with plain gRPC. Every node accepts every request.

    python client.py [HOST:PORT] put [--ttl-ms MILLISECONDS] KEY VALUE | get KEY | del KEY

Exit codes: 0 ok, 1 no such key, 2 wrong usage, 3 nothing done, 5 outcome unknown.
"""

import os
import sys
from typing import NoReturn

import grpc
from grpc import StatusCode
from thrifty.store.v1 import store_pb2 as pb
from thrifty.store.v1.store_pb2_grpc import StoreServiceStub

CONNECT_SECONDS = 2
REQUEST_SECONDS = 5  # the server gets this deadline, too, and answers in time

NOT_FOUND, USAGE, NOTHING_DONE, OUTCOME_UNKNOWN = 1, 2, 3, 5
WRONG = {
    StatusCode.INVALID_ARGUMENT,
    StatusCode.OUT_OF_RANGE,
    StatusCode.FAILED_PRECONDITION,
    StatusCode.PERMISSION_DENIED,
    StatusCode.UNIMPLEMENTED,  # a node of the location service, which stores nothing
}


def main(arguments: list[str]) -> None:
    address = arguments.pop(0) if arguments and ":" in arguments[0] else "127.0.0.1:9900"
    with grpc.insecure_channel(address) as channel:
        store = StoreServiceStub(channel)
        match [os.fsencode(argument) for argument in arguments]:
            case [b"put", key, value]:
                call, request = store.Put, pb.PutRequest(key=key, value=value)
            case [b"put", b"--ttl-ms", ttl, key, value] if ttl.isdigit() and len(ttl) <= 15:
                call, request = store.Put, pb.PutRequest(key=key, value=value, ttl_ms=int(ttl))
            case [b"get", key]:
                call, request = store.Get, pb.GetRequest(key=key)
            case [b"del", key]:
                call, request = store.Delete, pb.DeleteRequest(key=key)
            case _:
                fail(USAGE, "usage: [HOST:PORT] put [--ttl-ms MILLISECONDS] KEY VALUE | get KEY | del KEY")
        reads = arguments[0] == "get"
        try:
            # It connects before it sends the request, so that a failure here means that nothing was done.
            grpc.channel_ready_future(channel).result(timeout=CONNECT_SECONDS)
            response = call(request, timeout=REQUEST_SECONDS)
        except grpc.FutureTimeoutError:
            fail(NOTHING_DONE, f"no node answers at {address}: nothing was done")
        except grpc.RpcError as error:
            fail(*meaning(error, reads))
    if reads:
        sys.stdout.buffer.write(response.value + (b"\n" if sys.stdout.isatty() else b""))


def meaning(error: grpc.RpcError, reads: bool) -> tuple[int, str]:
    """Translates the error of a call to an exit code and a message."""
    code = error.code()
    message = f"{code.name}: {error.details()}"
    if code is StatusCode.NOT_FOUND:
        return NOT_FOUND, message
    if code in WRONG:
        return USAGE, message
    # UNAVAILABLE has a RetryInfo if the server sent it, and none if the connection broke.
    details = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
    refused = code is StatusCode.UNAVAILABLE and b"google.rpc.RetryInfo" in details
    if reads or refused or code is StatusCode.RESOURCE_EXHAUSTED:
        return NOTHING_DONE, f"{message} (try again later)"
    return OUTCOME_UNKNOWN, f"{message} (it may or may not have happened, and may still happen)"


def fail(exit_code: int, message: str) -> NoReturn:
    print(f"client.py: {message}", file=sys.stderr)
    sys.exit(exit_code)


if __name__ == "__main__":
    main(sys.argv[1:])
