"""As much of gRPC as the client needs, on the package `h2`.

grpcio's core survives no fork, and blocks greenlets. grpclib ends all calls at a GOAWAY, so a node that stops or a
proxy that reloads would leave writes with an unknown outcome.

- status: how a call has ended
- call: the messages of one call
- channel: the HTTP/2 connection that carries the calls
- names: from a host name to its addresses
- dial: from these addresses to a channel
"""
