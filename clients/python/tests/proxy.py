"""A TCP proxy, which stands for a port mapping."""

import socket
import threading
import time
from contextlib import suppress


class Proxy:
    def __init__(self, host: str, target: str) -> None:
        self._target = target
        # Once a client has sent these bytes, its connection gets no more answers.
        self.drop_answers_after: bytes | None = None
        self._deaf: set[socket.socket] = set()
        # While this is clear, the proxy holds all bytes back.
        self.delivers = threading.Event()
        self.delivers.set()
        self.is_slow = False  # Whether it forwards only 400 kB a second.
        self._listener = socket.create_server((host, 0))
        self.address = f"{host}:{self._listener.getsockname()[1]}"
        self._sockets: list[socket.socket] = []
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def cut(self) -> None:
        """Breaks all connections. New ones get their answers."""
        self.drop_answers_after = None
        sockets, self._sockets = self._sockets, []
        for end in sockets:
            with end, suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def forget(self) -> None:
        """Drops all further bytes of the present connections, as a NAT does after a while."""
        self._deaf.update(self._sockets)

    def close(self) -> None:
        with self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)
            self._acceptor.join()
        self.cut()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                host, port = self._target.split(":")
                node = socket.create_connection((host, int(port)))
                self._sockets += [client, node]
                for direction in (client, node), (node, client):
                    threading.Thread(target=self._copy, args=direction, daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(4000 if self.is_slow else 1 << 16):
                if self.is_slow:
                    time.sleep(0.01)
                self.delivers.wait()
                if (trigger := self.drop_answers_after) and trigger in data:
                    self._deaf.add(source)
                if sink not in self._deaf:
                    sink.sendall(data)
