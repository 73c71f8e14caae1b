"""The choice between pardoning a takeover and burning its bond."""

from types import SimpleNamespace
from unittest.mock import MagicMock

from hydra_node.trainer.arbitration import ArbiterRequest, Arbitration


async def test_bond_is_not_burned_because_a_peer_saw_the_takeover_late() -> None:
    class LatePeer(Arbitration):
        requests = 0

        async def _collect_signatures(self, request: ArbiterRequest) -> dict[str, bytes]:
            self.requests += 1
            return dict.fromkeys(["me"] if self.requests == 1 else ["me", "peer"], request.about.encode())

    client = MagicMock()
    client.training.trainers.return_value = ["me", "peer", "proposer"]
    await LatePeer(MagicMock(), client, 1, MagicMock(), MagicMock())._object(SimpleNamespace(members=("proposer",)))
    client.arbiter.cancel_takeover.assert_called_once_with(1, True, (), [b"pardon", b"pardon", b""])
