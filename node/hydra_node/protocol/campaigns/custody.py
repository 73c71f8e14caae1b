"""Let a contributor confirm that validators hold its submission, so it can go offline (protocol `custody/1`).

A request is a submission's ID, and the response says whether the validator has downloaded its data. Each validator has
registered its peer ID on the chain, so an answer on the authenticated connection is known to come from that validator.

The contributor waits until a quorum of the validators, enough to decide a vote, holds the data. The campaign's result
can leave the submission out only if a quorum lacks the data, which is then impossible, since any two quorums overlap.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping

from hydra_node.chain.bindings.events import Accepted, CommitteeDrawn
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.tasks import cancel_all
from hydra_node.p2p.transport.frames import Message

log = logging.getLogger(__name__)

PROTOCOL = "custody/1"
REQUEST_TIMEOUT = 10.0
RETRY_INTERVAL = 1.0
_ID_BYTES = 32
_HELD, _LACKING = b"\1", b"\0"


class Custody:
    """A validator's service that tells contributors whether it has downloaded their submissions.

    Attributes:
        campaigns: For each running campaign, a function that tells whether the submission with an ID is held.
    """

    def __init__(self) -> None:
        self.campaigns: dict[int, Callable[[int], bool]] = {}

    def serve(self, host: Host) -> None:
        """Register the handler that answers contributors' questions about their submissions on the node `host`."""
        host.node.handle(PROTOCOL, self._respond)

    async def _respond(self, _peer: PeerId, message: Message) -> Message:
        if len(message.body) != _ID_BYTES:
            raise MalformedFrameError(f"a custody request has {len(message.body)} bytes, not {_ID_BYTES}")
        submission = int.from_bytes(message.body)
        # The upper bits of a submission's ID are the ID of its campaign.
        is_held = self.campaigns.get(submission >> 32)
        return Message(_HELD if is_held and is_held(submission) else _LACKING)


async def wait_until_held(
    host: Host, client: ChainClient, submission: int, find_peers: Callable[[], Mapping[str, PeerId]]
) -> None:
    """Wait until a quorum of a campaign's validators has downloaded a submission. There is no timeout.

    Args:
        host: The contributor's node.
        client: A connection to the chain.
        submission: The ID of a revealed submission.
        find_peers: Returns the validators' peer IDs by wallet. It may block.
    """
    campaign = submission >> 32
    committee = client.history.find(CommitteeDrawn, job_id=campaign)[-1].committee
    asking: dict[str, asyncio.Task[bool]] = {}
    try:
        while True:
            # Each member has its own request, so that a silent one delays nobody. Members may also accept late.
            peers = await asyncio.to_thread(find_peers)
            weight = 0
            for member in client.history.find(Accepted, job_id=campaign, draw=committee.draw):
                request = asking.get(member.validator)
                if request and not request.done():
                    continue
                if request and request.result():
                    weight += member.weight
                elif member.validator in peers:
                    asking[member.validator] = asyncio.create_task(_holds(host, peers[member.validator], submission))
            if weight >= committee.quorum:
                return
            await asyncio.sleep(RETRY_INTERVAL)
    finally:
        await cancel_all(list(asking.values()))


async def _holds(host: Host, peer: PeerId, submission: int) -> bool:
    try:
        response = await host.node.request(peer, PROTOCOL, submission.to_bytes(_ID_BYTES), timeout=REQUEST_TIMEOUT)
    except PeerError as error:
        log.debug("custody request to %s failed: %s", peer, error)
        return False
    return response.body == _HELD
