"""Connection gating: admit only peers whose key is bound to a staked wallet."""

import asyncio
import logging

from hydra_node.chain.bindings.events import PeerBound
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.errors import HydraError
from hydra_node.p2p.identity import PeerId
from hydra_node.protocol.jobs.admission import bound_peers

log = logging.getLogger(__name__)

POLL_SECONDS = 5.0


class StakeGate:
    """A cached allowlist of staked peers. Pass `admits` as `TransportOptions.admit`.

    `minimum` is the active stake required in any one role, in wei. No peer is admitted before the first refresh.
    """

    def __init__(self, client: ChainClient, minimum: int) -> None:
        self._client = client
        self._minimum = minimum
        self._staked: frozenset[PeerId] = frozenset()

    def admits(self, peer_id: PeerId) -> bool:
        return peer_id in self._staked

    def refresh(self) -> None:
        """Reload bindings and stakes from the chain. Blocking."""
        self._client.history.refresh()
        deployment = self._client.deployment
        bindings = self._client.history.find(PeerBound)
        bound = bound_peers(bindings, deployment.chain_id, deployment.address("TrainingRegistry"))
        stakes = self._client.stakes
        self._staked = frozenset(
            peer
            for wallet, peer in bound.items()
            if any(stakes.stake_of(role, wallet) >= self._minimum for role in Role)
        )

    async def run(self) -> None:
        """Refresh periodically until canceled, keeping the last allowlist during RPC outages."""
        while True:
            try:
                await asyncio.to_thread(self.refresh)
            except HydraError as error:
                log.warning("failed to read peer stakes: %s", error)
            await asyncio.sleep(POLL_SECONDS)
