"""TCP congestion control for connections that are idle between bursts."""

import contextlib
import socket
import sys


def prefer_bbr(connection: socket.socket) -> None:
    """Use BBR if the kernel offers it to this user, and otherwise keep the system's algorithm.

    CUBIC and Reno repeat slow start after every idle period, which costs several round trips in each training step.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
