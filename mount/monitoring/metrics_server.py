"""Serves /metrics over HTTP.

Invariants:
- The server does not slow down the filesystem: it uses no threads, accepts few connections, limits their duration, and
  spends at most a tenth of the event loop's time on gathering metrics, however many requests arrive.
- If another mount uses the port, this one takes a free port, and later workers keep it. If the address cannot be used,
  the server logs the error and keeps trying.
"""

import contextlib
import errno
import logging
import math
import socket
from pathlib import Path

import trio
from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest

from fs.threads import run_in_thread
from mount.config.settings import METRICS_FORM, METRICS_PORT, parse_address
from mount.monitoring.metrics import Metrics
from mount.node.node import Node
from mount.system.shared_state import PORT_FILE

log = logging.getLogger("ckptfs.metrics")

PORT_RETRY_S = 0.2
CONFIGURED_PORT_ATTEMPTS = 5
PREVIOUS_PORT_ATTEMPTS = 50  # a killed worker holds its port until the kernel has freed its memory
ADDRESS_RETRY_S = 10.0  # while a node boots, the mount may start before the network is configured
MAX_CONNECTIONS = 16  # a further connection closes the oldest
CONNECTION_TIMEOUT_S = 10.0
MAX_REQUEST_BYTES = 16 << 10
MAX_LOOP_SHARE = 0.1  # share of the event loop's time for gathering


class MetricsServer:
    """Answers HTTP requests for metrics.

    An empty setting `metrics` turns the server off. *port* is 0 until the server listens. A file in
    *run_dir* passes the port to the next worker, because Prometheus only knows that port.
    """

    def __init__(self, node: Node, run_dir: Path) -> None:
        self._node = node
        self._address = node.core.settings.metrics
        self._port_file = run_dir / PORT_FILE
        self._registry = CollectorRegistry()
        ProcessCollector(registry=self._registry)
        self._metrics = Metrics(node, run_dir)
        self._registry.register(self._metrics)
        self._connections: dict[trio.CancelScope, None] = {}  # oldest first
        self._text = b""
        self._gathering = trio.Lock()
        self._gathered_s = self._rest_until_s = -math.inf
        self.host = ""
        self.port = 0

    async def serve(self) -> None:
        """Listens and answers requests until cancelled."""
        if not self._address:
            return
        self.host, wanted = parse_address("metrics", self._address, METRICS_PORT, METRICS_FORM)
        listening = await self._listen(wanted)
        self.port = listening.getsockname()[1]
        host = f"[{self.host}]" if ":" in self.host else self.host
        self._node.metrics_url = f"http://{host}:{self.port}/metrics"
        with contextlib.suppress(OSError):  # a full run directory must not end the worker
            self._port_file.write_text(f"{self._address} {self.port}")
        if wanted not in (0, self.port):
            log.info("metrics: port %d is in use; serving at %s", wanted, self._node.metrics_url)
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(listening))
        await trio.serve_listeners(self._serve_connection, [listener])

    async def _listen(self, wanted: int) -> socket.socket:
        is_logged = False
        failed: OSError | None = None
        while True:
            for port in self._ports(wanted):
                try:
                    return await run_in_thread(_listen, self.host, port)
                except OSError as error:
                    failed = error
                    if error.errno != errno.EADDRINUSE:
                        break
                    await trio.sleep(PORT_RETRY_S)
            if failed is not None and not is_logged:
                text = "cannot serve metrics on %s: %s; retrying"
                log.error(text, self._address, failed.strerror)
                is_logged = True
            await trio.sleep(ADDRESS_RETRY_S)

    def _ports(self, wanted: int) -> list[int]:
        """Returns the ports to try, in order: the previous worker's, the configured one, any free one."""
        found = [wanted] * CONFIGURED_PORT_ATTEMPTS + [0]
        with contextlib.suppress(OSError, ValueError):
            address, port = self._port_file.read_text().split(" ")
            if address == self._address:
                found = [int(port)] * PREVIOUS_PORT_ATTEMPTS + found
        return found

    async def _serve_connection(self, stream: trio.SocketStream) -> None:
        if len(self._connections) >= MAX_CONNECTIONS:
            oldest = next(iter(self._connections))
            del self._connections[oldest]
            oldest.cancel()
        with trio.move_on_after(CONNECTION_TIMEOUT_S) as scope:
            self._connections[scope] = None
            try:
                await self._answer(stream)
            except trio.BrokenResourceError:
                pass  # the client has disconnected
            except Exception:
                log.exception("cannot answer a request for metrics")
        self._connections.pop(scope, None)
        await trio.aclose_forcefully(stream)

    async def _answer(self, stream: trio.SocketStream) -> None:
        """Answers one request with the metrics, whatever its path."""
        request = b""
        while b"\r\n\r\n" not in request:
            data = await stream.receive_some()
            request += data
            if not data or len(request) > MAX_REQUEST_BYTES:
                return
        method = request.partition(b" ")[0]
        status, body = "200 OK", b""
        if method not in (b"GET", b"HEAD"):
            status = "405 Method Not Allowed"
        else:
            body = await self._current_text()
        head = (
            f"HTTP/1.1 {status}\r\nContent-Type: {CONTENT_TYPE_LATEST}\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        )
        await stream.send_all(head.encode() + (b"" if method == b"HEAD" else body))
        await stream.send_eof()
        await stream.receive_some()  # closing before the client has read everything may cut it off

    async def _current_text(self) -> bytes:
        """Returns all metrics, gathered after this call began. Requests that wait at the same time share one result."""
        requested_s = trio.current_time()
        async with self._gathering:
            if self._gathered_s < requested_s:
                await trio.sleep_until(self._rest_until_s)
                await self._metrics.refresh()
                self._gathered_s = trio.current_time()
                self._text = generate_latest(self._registry)
                now_s = trio.current_time()
                self._rest_until_s = now_s + (now_s - self._gathered_s) / MAX_LOOP_SHARE
            return self._text


def _listen(host: str, port: int) -> socket.socket:
    """Opens a listening socket. Runs in a thread, because resolving the host name blocks."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    listening = socket.create_server(address[:2], family=family)
    listening.setblocking(False)
    return listening
