"""A store for test.sh that fails every request with the status that its key names. It prints its address.

A key `X` fails with status X like a broken connection does, and `X+RetryInfo` like a node of the ring does. A batch
fails in the same way if its first item has such a key, and a scan if its prefix is one.

If the first key of a batch is `each`, every item fails on its own (`X?`: outcome unknown). If the prefix of a scan is
`broken`, the stream breaks after every key.
"""

from concurrent import futures

import grpc
from thrifty.store.v1 import store_pb2 as pb
from thrifty.store.v1.store_pb2_grpc import StoreServiceServicer, add_StoreServiceServicer_to_server


def key_of(item):
    return getattr(item, item.WhichOneof("item")).key.decode()


def fail(key, context):
    code, _, detail = key.partition("+")
    if detail:
        # google.rpc.Status { code, details: [Any { type_url }] }: each field but the code is tag, length, bytes.
        url = f"type.googleapis.com/google.rpc.{detail}".encode()
        detail = b"\x0a" + bytes([len(url)]) + url
        status = bytes([0x08, grpc.StatusCode[code].value[0], 0x1A, len(detail)]) + detail
        context.set_trailing_metadata((("grpc-status-details-bin", status),))
    context.abort(grpc.StatusCode[code], "as asked")


class Faulty(StoreServiceServicer):
    def Put(self, request, context):
        fail(request.key.decode(), context)

    Get = Delete = Put

    def Batch(self, request, context):
        keys = [key_of(item) for item in request.items]
        if keys[0] == "few":
            return pb.BatchResponse()
        if keys[0] != "each":
            fail(keys[0], context)
        failures = [
            pb.Failure(code=grpc.StatusCode[key.rstrip("?")].value[0], message=key, outcome_unknown="?" in key)
            for key in keys[1:]
        ]
        # The first result has a kind that the clients don't know.
        return pb.BatchResponse(results=[pb.BatchResult()] + [pb.BatchResult(failure=failure) for failure in failures])

    def Scan(self, request, context):
        if request.prefix != b"broken":
            fail(request.prefix.decode(), context)
        for number in range(int(request.page_token or 0), 10):
            yield pb.ScanResponse(items=[pb.ScanItem(key=b"%d" % number)], page_token=b"%d" % (number + 1))
            fail("UNAVAILABLE", context)
        yield pb.ScanResponse(items=[pb.ScanItem(key=b"the last")])


server = grpc.server(futures.ThreadPoolExecutor())
add_StoreServiceServicer_to_server(Faulty(), server)
port = server.add_insecure_port("127.9.8.7:0")
server.start()
print(f"listens on 127.9.8.7:{port}", flush=True)
server.wait_for_termination()
