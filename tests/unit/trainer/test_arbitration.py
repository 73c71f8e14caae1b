"""The choice between pardoning a takeover and burning its bond."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

from hydra_node.collective.protocol.events import Role
from hydra_node.jobs.rulings import ArbiterState, PendingTakeover
from hydra_node.trainer.arbitration import ArbiterRequest, Arbitration
from hydra_node.trainer.session import TrainingSession


async def test_bond_is_not_burned_because_a_peer_saw_the_takeover_late() -> None:
    class LatePeer(Arbitration):
        requests = 0

        async def _collect_signatures(self, request: ArbiterRequest) -> dict[str, bytes]:
            self.requests += 1
            return dict.fromkeys(["me"] if self.requests == 1 else ["me", "peer"], request.about.encode())

    monitor, members = MagicMock(), ("me", "peer", "proposer")
    monitor.client.arbiter.weight_of = lambda _job, wallets: len(wallets)
    arbitration = LatePeer(MagicMock(), monitor, 0, MagicMock())
    arbitration._state = ArbiterState(members=members)
    await arbitration._object(SimpleNamespace(members=("proposer",)))
    monitor.client.arbiter.cancel_takeover.assert_called_once_with(
        monitor.job_id, True, members, [b"pardon", b"pardon", b""]
    )


async def test_a_working_member_objects_to_a_takeover_that_replays_its_old_signature() -> None:
    monitor, collective = MagicMock(now=0), MagicMock()
    monitor.client.address, collective().progress.role = "me", Role.MEMBER
    arbitration: Any = Arbitration(MagicMock(), monitor, 0, collective)
    arbitration._state = ArbiterState(members=("eve", "me"), pending=PendingTakeover("eve", ("eve", "me"), 1))
    arbitration._object = AsyncMock()
    await arbitration.act()
    arbitration._object.assert_not_called()
    arbitration._member_since -= 3600
    await arbitration.act()
    arbitration._object.assert_called_once()


def test_only_a_recorded_member_suppresses_takeovers_by_posting_the_last_step() -> None:
    session = MagicMock(_rollbacks=0)
    session._monitor.arbiter = ArbiterState(members=("me", "peer"))
    for author in ("outsider", "peer"):
        session._history.find.return_value = [SimpleNamespace(block=1, trainer=author)]
        assert TrainingSession._is_left_behind(session, Role.WAITING) == (author == "peer")
