"""Who may connect to a node that demands a stake: peers whose key is bound to a wallet that has one."""

import asyncio
import logging

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.errors import HydraError
from hydra_node.jobs.admission import bound_peers
from hydra_node.p2p.identity import PeerId

log = logging.getLogger(__name__)

LOOK_SECONDS = 5.0


class StakeGate:
    """Answers at once from what it last read; `admits` is what `TransportOptions.admit` takes.

    `minimum` is in wei, of one role's active stake. Until the chain has been read nobody is admitted.
    """

    def __init__(self, client: ChainClient, minimum: int) -> None:
        self._client = client
        self._minimum = minimum
        self._staked: frozenset[PeerId] = frozenset()

    def admits(self, peer_id: PeerId) -> bool:
        """Whether the chain showed enough stake behind this peer."""
        return peer_id in self._staked

    def look(self) -> None:
        """Read bindings and stakes from the chain. Blocks; raises HydraError."""
        self._client.history.refresh()
        deployment = self._client.deployment
        bindings = self._client.history.find("PeerBound")
        bound = bound_peers(bindings, deployment.chain_id, deployment.address("TrainingRegistry"))
        stakes = self._client.stakes
        self._staked = frozenset(
            peer
            for wallet, peer in bound.items()
            if any(stakes.stake_of(role, wallet) >= self._minimum for role in Role)
        )

    async def run(self) -> None:
        """Look again and again, until cancelled; while the chain does not answer, what was known holds."""
        while True:
            try:
                await asyncio.to_thread(self.look)
            except HydraError as error:
                log.warning("the stakes of peers cannot be read: %s", error)
            await asyncio.sleep(LOOK_SECONDS)
