"""TCP options for connections that are idle between bursts, over links that come and go."""

import contextlib
import socket
import sys

_TCP_RTO_MAX_MS = 44  # Linux 6.15 and later
MAX_RETRANSMISSION_MS = 2000


def tune_tcp(connection: socket.socket) -> None:
    """Use BBR and cap the retransmission timeout, each if the kernel offers it to this user.

    CUBIC and Reno repeat slow start after every idle period, which costs several round trips in each training step.
    The timeout doubles during an outage, so a connection would stay silent for up to as long again, or two minutes.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, MAX_RETRANSMISSION_MS)
