"""The end of a relayed connection, on the event loop that nodes use."""

import asyncio
import socket

from hydra_node.p2p import tasks
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport.relay import _Endpoint


def test_chunks_that_arrive_after_the_connection_has_closed_are_dropped() -> None:
    async def receive_late_chunks() -> None:
        has_closed = asyncio.Event()

        async def send_slowly(*_: object) -> None:
            has_closed.set()
            await asyncio.Event().wait()

        peer = Identity.from_seed(bytes(32)).peer_id
        near, far = socket.socketpair()
        end = _Endpoint(send_slowly, (peer, str(peer), bytes(16)), far)
        async with tasks.in_background(end.run()):
            near.close()
            await has_closed.wait()
            for number in range(1, 6):
                await end.on_message(number, b"sent before the peer knew")
                await asyncio.sleep(0)

    tasks.run(receive_late_chunks())
