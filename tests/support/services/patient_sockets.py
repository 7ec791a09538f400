"""Keeps a slow machine from looking like a silent store, for clients in the process of the test."""

import socket
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.services.fault_proxy import FaultProxy


def time_out_only_in_faults(proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    """Starts the timeout of a socket to *proxy* again, unless a fault delays its connection."""
    connect, recv_into, send = socket.socket.connect, socket.socket.recv_into, socket.socket.send
    sendall = socket.socket.sendall

    def is_client(sock: socket.socket) -> bool:
        return sock.family == socket.AF_INET and sock.getpeername()[1] == proxy.port

    def patiently(call: Callable[..., int], sock: socket.socket, *args: Any) -> int:
        while True:
            try:
                return call(sock, *args)
            except TimeoutError:
                if not is_client(sock) or proxy.is_delaying(sock.getsockname()[1]):
                    raise

    def connect_patiently(sock: socket.socket, address: Any) -> None:
        timeout_s = sock.gettimeout()
        if sock.family == socket.AF_INET and address[1] == proxy.port:
            sock.settimeout(None)
        connect(sock, address)
        sock.settimeout(timeout_s)

    def send_patiently(sock: socket.socket, data: Any, *flags: int) -> None:
        if not sock.gettimeout():
            sendall(sock, data, *flags)
            return
        left = memoryview(data).cast("B")
        while left:
            left = left[patiently(send, sock, left, *flags) :]

    monkeypatch.setattr(socket.socket, "connect", connect_patiently)
    monkeypatch.setattr(socket.socket, "sendall", send_patiently)
    monkeypatch.setattr(socket.socket, "recv_into", lambda *args: patiently(recv_into, *args))
