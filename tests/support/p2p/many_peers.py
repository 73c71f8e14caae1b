"""Peer subprocesses forked from a preloaded server, so that 64 start in a second or two."""

import asyncio
import contextlib
import multiprocessing
from collections.abc import Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode

TIMEOUT = 400.0
"""In seconds. An idle machine needs only a few."""


async def serve(pipe: Connection, bootstrap: list[str], name: str) -> None:
    """Report the address, publish a key on command, then look up keys and report the missing ones."""
    start = [PeerAddress.parse(text) for text in bootstrap]
    async with PeerNode.start(Identity.generate(), bootstrap=start) as node:
        pipe.send(str(node.address))
        await asyncio.to_thread(pipe.recv)
        while True:
            if await node.dht.publish(name, name.encode(), 3600):
                break
            await asyncio.sleep(0.5)
        pipe.send(name)
        while (names := await asyncio.to_thread(pipe.recv)) is not None:
            found = {each: [record.value for record in await node.dht.find(each)] for each in names}
            pipe.send([each for each, values in found.items() if values != [each.encode()]])


def live(pipe: Connection, bootstrap: list[str], name: str) -> None:
    with contextlib.suppress(EOFError):
        asyncio.run(serve(pipe, bootstrap, name))


@dataclass
class PeerProcess:
    """A peer subprocess and its control pipe."""

    name: str
    process: BaseProcess
    pipe: Any

    def receive(self) -> Any:
        assert self.pipe.poll(TIMEOUT), f"{self.name} says nothing"
        return self.pipe.recv()


@contextlib.contextmanager
def many_peers(count: int) -> Iterator[list[PeerProcess]]:
    """Yield peers that bootstrapped from the first one and published their keys. Kill them on exit."""
    forks = multiprocessing.get_context("forkserver")
    forks.set_forkserver_preload(["hydra_node.p2p.node.peer"])
    peers: list[PeerProcess] = []
    bootstrap: list[str] = []
    try:
        for number in range(count):
            ours, theirs = forks.Pipe()
            name = f"name/{number}"
            process = forks.Process(target=live, args=(theirs, bootstrap, name), daemon=True)
            process.start()
            theirs.close()
            peers.append(PeerProcess(name, process, ours))
            if not bootstrap:
                bootstrap = [peers[0].receive()]
        for peer in peers[1:]:
            peer.receive()
        for peer in peers:
            peer.pipe.send("publish")
        for peer in peers:
            peer.receive()
        yield peers
    finally:
        for peer in peers:
            peer.process.kill()
            peer.process.join()
