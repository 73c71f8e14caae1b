"""Throughput of one bulk connection compared with a raw Python socket.

    python -m benchmarks.stream [--mb 400] [--rounds 9] [--json PATH]

A subprocess sends and this process receives into a reused buffer. `plain` is compared with a TCP socket, and `tls` (the
encrypted transport) with Python's TLS socket and large buffers. Contenders are interleaved. Over loopback with shared
cores, the results show the overhead of framing and threads, not network performance.
"""

import argparse
import asyncio
import socket
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.support import result
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.bulk.stream import Payload
from hydra_node.p2p.bulk.transport import BulkTransport
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.tls import client_context, make_certificate, server_context

PROTOCOL = "stream/1"
PIECE = 1_000_000
TRANSPORTS = ("plain", "tls")


async def send(megabytes: int, port: int, entry: str) -> None:
    """Send the data once for each input line `CONTENDER TRANSPORT`."""
    data = bytes(PIECE) * megabytes
    async with (
        PeerNode.start(Identity.generate(), bootstrap=[PeerAddress.parse(entry)]) as node,
        BulkTransport.start(node, f"{PROTOCOL}/tls", lambda *_: None) as tls,
        BulkTransport.start(node, f"{PROTOCOL}/plain", lambda *_: None, encrypted=False) as plain,
    ):
        peer = PeerAddress.parse(entry).peer_id
        while line := await asyncio.to_thread(sys.stdin.readline):
            contender, transport = line.split()
            if contender == "hydra":
                await {"tls": tls, "plain": plain}[transport].send(peer, b"", data)
            else:
                await asyncio.to_thread(_send_by_socket, port, transport, data)


def _send_by_socket(port: int, transport: str, data: bytes) -> None:
    with socket.create_connection(("127.0.0.1", port)) as connection:
        if transport == "tls":
            with client_context().wrap_socket(connection) as secure:
                secure.sendall(data)
        else:
            connection.sendall(data)


def _receive_by_socket(listener: socket.socket, context: Any, transport: str, megabytes: int) -> float:
    connection, _ = listener.accept()
    if transport == "tls":
        connection = context.wrap_socket(connection, server_side=True)
    place, left, started = memoryview(bytearray(PIECE)), megabytes * PIECE, time.perf_counter()
    with connection:
        while left:
            left -= connection.recv_into(place[: min(left, PIECE)])
    return time.perf_counter() - started


async def measure(megabytes: int, rounds: int) -> dict[tuple[str, str], list[float]]:
    """Return the durations in seconds by transport and contender, after one warmup round."""
    loop = asyncio.get_running_loop()
    arrived: asyncio.Queue[float] = asyncio.Queue()
    place = memoryview(bytearray(PIECE))

    def read(sender: PeerId, header: bytes, payload: Payload) -> None:
        started = time.perf_counter()
        while payload.left:
            payload.read_into(place[: min(payload.left, PIECE)])
        loop.call_soon_threadsafe(arrived.put_nowait, time.perf_counter() - started)

    identity = Identity.generate()
    context = server_context(identity, make_certificate(identity))
    times: dict[tuple[str, str], list[float]] = {}
    async with (
        PeerNode.start(identity) as node,
        BulkTransport.start(node, f"{PROTOCOL}/tls", read),
        BulkTransport.start(node, f"{PROTOCOL}/plain", read, encrypted=False),
    ):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            arguments = ("--send", str(megabytes), str(listener.getsockname()[1]), str(node.address))
            sender = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "benchmarks.stream", *arguments, stdin=asyncio.subprocess.PIPE
            )
            assert sender.stdin is not None
            try:
                for number in range(rounds + 1):
                    for transport in TRANSPORTS:
                        for contender in ("python", "hydra"):
                            sender.stdin.write(f"{contender} {transport}\n".encode())
                            if contender == "hydra":
                                taken = await arrived.get()
                            else:
                                work = (listener, context, transport, megabytes)
                                taken = await asyncio.to_thread(_receive_by_socket, *work)
                            if number:
                                times.setdefault((transport, contender), []).append(taken)
            finally:
                sender.kill()
                await sender.wait()
    return times


def main() -> None:
    if sys.argv[1:2] == ["--send"]:
        asyncio.run(send(int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]))
        return
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--mb", type=int, default=400)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    times = asyncio.run(measure(arguments.mb, arguments.rounds))
    rows = []
    for (transport, contender), taken in times.items():
        rates = [arguments.mb * PIECE / seconds for seconds in taken]
        rows.append(result.row(f"one stream {transport}", contender, "bytes_per_s", "B/s", rates))
        best = max(rates) / max(arguments.mb * PIECE / seconds for seconds in times[transport, "python"])
        print(f"{transport:6}{contender:8}{max(rates) / 1e6:8.0f} MB/s at best, {best:.0%} of Python's own socket")
    result.write(arguments.json, "stream", rows)


if __name__ == "__main__":
    main()
