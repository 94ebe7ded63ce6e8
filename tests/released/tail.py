#!/usr/bin/env python3
"""Records a ring whose leader was killed with an uncommitted entry: `tail.py PROGRAMS tests/it/format-3.tgz`.

The ring has the keys and the trees of `record.py`, a value with a time to live, a user, and the receipts of its writes.
`export.jsonl` has all that is committed. Then the followers hang. The leader appends the key `tail`, and defers the key
`deferred`, which is written at ONE. Its directory gets the number 1.
"""

import signal
import sys
import tempfile
from pathlib import Path

from record import answer, call, collections, pack, plain_keys, redis, run, start

PLACE = "--ring earlier --data-dir earlier-ring/{0} --tiny-pages"


def found_with_user(folder: Path, work: str) -> None:
    """Leaves a ring of one node with a user. That needs TLS, but the archive gets no certificate."""
    typed = "storectl --ring earlier tls init certs --host 127.77.1.1"
    assert run(folder, typed.split(), work).returncode == 0
    server, peer = start(folder, f"{PLACE.format(1)} --bootstrap --segments 64 --tls certs/node", work)
    typed = "storectl --tls certs/admin user add jobs --right write --prefix jobs/"
    code, _ = answer(folder, peer, typed.split(), work)
    server.kill()
    server.wait()
    assert code == 0


def main() -> None:
    """Writes the archive."""
    folder, archive = Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve()
    with tempfile.TemporaryDirectory() as work:
        found_with_user(folder, work)
        nodes = [start(folder, f"{PLACE.format(1)} --insecure", work)]
        peer = nodes[0][1]
        try:
            for number in [2, 3]:
                nodes.append(start(folder, f"{PLACE.format(number)} --peer {peer}", work))
            collections(peer)
            assert redis(peer, ["SET", "expiring", "plum", "EXAT", "4900000000"]) == "+OK\n"
            plain_keys(folder, peer, work)
            assert answer(folder, peer, ["storectl", "export", "--output", "earlier-ring/export.jsonl"], work)[0] == 0

            leads = ["thrifty_segments_led 64" in call(address, "GET", "/metrics")[1] for _, address in nodes]
            leader = leads.index(True)
            for server, _ in nodes[:leader] + nodes[leader + 1 :]:
                server.send_signal(signal.SIGSTOP)
            address = nodes[leader][1]
            assert call(address, "PUT", "/v1/kv/tail", "uncommitted")[0] != 204
            assert "thrifty_uncommitted_bytes 0\n" not in call(address, "GET", "/metrics")[1]
            assert call(address, "PUT", "/v1/kv/deferred?consistency=one", "alone")[0] == 204
        finally:
            for server, _ in nodes:
                server.kill()
                server.wait()
        first, leading = Path(work, "earlier-ring/1"), Path(work, f"earlier-ring/{leader + 1}")
        if leading != first:
            aside = first.rename(Path(work, "aside"))
            leading.rename(first)
            aside.rename(leading)
        pack(work, archive)


main()
