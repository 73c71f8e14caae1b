"""The emulated network has the configured latency."""

import contextlib
import socket
import struct
import threading

import pytest

from harness.networks import Link, NamespacesUnavailableError, SlowLinks

pytestmark = pytest.mark.slow

DELAY = 0.02
MIN_RTT = 148
"""Offset of the minimum RTT (microseconds) in Linux's `struct tcp_info`."""


def hold_gil(until: threading.Event) -> None:
    while not until.is_set():
        sum(range(1_000_000))


def test_min_rtt_is_never_below_the_configured_delay_under_load() -> None:
    with contextlib.ExitStack() as stack:
        try:
            network = stack.enter_context(SlowLinks([Link(12.5e6, DELAY)] * 2))
        except NamespacesUnavailableError as error:
            pytest.skip(str(error))
        with network.joined(0):
            listener = stack.enter_context(socket.create_server((network.address(0), 0)))
        with network.joined(1):
            sender = stack.enter_context(socket.create_connection(listener.getsockname(), 30))
        receiver = stack.enter_context(listener.accept()[0])
        receiver.settimeout(30)
        done = threading.Event()
        busy = threading.Thread(target=hold_gil, args=(done,))
        busy.start()
        try:
            for _ in range(30):
                sender.sendall(bytes(50_000))
                left = 50_000
                while left:
                    left -= len(receiver.recv(left))
        finally:
            done.set()
            busy.join()
        (shortest,) = struct.unpack_from("I", sender.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256), MIN_RTT)
        assert shortest >= 2 * DELAY * 1e6
