"""The logic of both clients. It runs on the event loop in `thread`, so it needs no mutexes.

Each module uses only those before it: clock, loop, job, thread, rpc, repeats, retries, connection, pipeline, view,
node, ring, exchange, calls, streams, waits, checks, lease, semaphore, acquisition, contended, transaction, group. All
times are seconds, and deadlines are values of `clock.monotonic`.
"""
