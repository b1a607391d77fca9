"""A TCP relay that imitates `ssh -L`, `docker -p`, or a slow link with deep buffers."""

from __future__ import annotations

import contextlib
import socket
import threading
import time


class Relay:
    """A TCP relay in front of a port of this machine; `cut` closes all connections and refuses new ones.

    bytes_per_s: total rate limit in each direction, or 0 for none. keep: collect all bytes in `seen`.
    """

    def __init__(self, port: int, host: str = "127.0.0.1", bytes_per_s: float = 0.0, *, keep: bool = False) -> None:
        self._keep = keep
        self.seen = bytearray()
        self._bytes_per_s = bytes_per_s
        self._ways = threading.Lock(), threading.Lock()
        self._target = port
        self._open = True
        self._pairs: list[tuple[socket.socket, socket.socket]] = []
        self.way_bytes = [0, 0]
        """Bytes relayed to the port, and from it."""
        self._server = socket.create_server((host, 0))
        self.port = self._server.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._server.accept()
            except OSError:
                return
            if not self._open:
                client.close()
                continue
            upstream = socket.create_connection(("127.0.0.1", self._target))
            self._pairs.append((client, upstream))
            for way, source, target in ((0, client, upstream), (1, upstream, client)):
                threading.Thread(target=self._pump, args=(way, source, target), daemon=True).start()

    @property
    def moved_bytes(self) -> int:
        """Bytes relayed in both directions."""
        return sum(self.way_bytes)

    def _pump(self, way: int, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(16384 if self._bytes_per_s else 65536):
                if self._bytes_per_s:
                    with self._ways[way]:
                        time.sleep(len(data) / self._bytes_per_s)
                if self._keep:
                    self.seen += data
                target.sendall(data)
                self.way_bytes[way] += len(data)
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def cut(self) -> None:
        self._open = False
        for pair in self._pairs:
            for end in pair:
                with contextlib.suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

    def restore(self) -> None:
        self._open = True

    def close(self) -> None:
        self.cut()
        self._server.close()
        for pair in self._pairs:
            for end in pair:
                end.close()
