"""Keys to sealed submissions, from those who hold them to those who may have them.

Protocol `keys/1`: a request names a payload and a fresh X25519 key, signed by the wallet that asks; the answer is an
envelope that only this key opens. Who announced the payload is asked: its contributor, and the judges who hold the keys
already, so that a contributor cannot open its data to one judge and not to another. What a wallet may have is read from
the chain (access.py), or was granted by the holder.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated

import msgspec

from hydra_node.campaigns.access import Access, access_of, is_revoked
from hydra_node.campaigns.claims import evidence_of
from hydra_node.campaigns.keyring import KEYS_FOLDER, Held, KeyRing
from hydra_node.campaigns.scores import read_scores
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.chain.wallet.signatures import signer_of
from hydra_node.datasets import items, sealing
from hydra_node.datasets.dataset import Manifest, locked_entries
from hydra_node.datasets.sealing import Keys
from hydra_node.errors import HydraError
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.frames import Message
from hydra_node.storage.errors import InvalidCidError, KeyMissingError, StorageError
from hydra_node.storage.ipld.cid import Cid

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.host import Host

log = logging.getLogger(__name__)

PROTOCOL = "keys/1"
ANSWER_SECONDS = 10.0
PAUSE_SECONDS = 1.0
REVOCATION_SECONDS = 5.0


class NotEntitledError(HydraError):
    """A wallet that may not have the keys it asked for."""


class KeyRequest(msgspec.Struct, frozen=True, array_like=True):
    """Send me the keys to `payload` of campaign `job`, sealed to `recipient`; signed by the wallet that asks."""

    job: Annotated[int, msgspec.Meta(ge=0)]
    payload: Annotated[str, msgspec.Meta(max_length=128)]
    recipient: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    signature: Annotated[bytes, msgspec.Meta(min_length=65, max_length=65)]


_request = msgspec.msgpack.Decoder(KeyRequest)


class KeyExchange:
    """Answers requests for the keys that this participant holds, and asks others for those that it needs.

    One for a host: it takes the protocol. The keys are in the host's directory.
    """

    def __init__(self, host: Host, client: ChainClient) -> None:
        self._host = host
        self._client = client
        self._history = client.history
        self.ring = KeyRing(SecretStore(host.directory / KEYS_FOLDER))
        host.node.handle(PROTOCOL, self._answer)

    async def obtain(self, job: int, payload: Cid, timeout: float, opens: Callable[[Keys], object]) -> Keys:
        """The keys to a payload, from whoever gives them within `timeout` s; they are kept.

        `opens` raises a StorageError for keys that do not fit. Raises KeyMissingError.
        """
        try:
            async with asyncio.timeout(timeout):
                while True:
                    async for peers in self._host.exchange.candidates(payload):
                        for peer in peers:
                            if (keys := await self._ask(peer, job, payload, opens)) is not None:
                                await asyncio.to_thread(self._keep, Held(payload, job, keys))
                                return keys
                    await asyncio.sleep(PAUSE_SECONDS)
        except TimeoutError:
            raise KeyMissingError(
                f"nobody gave the keys to {payload} within {timeout:.0f} s",
                remedy="check that its contributor, or somebody who may open it, is online",
            ) from None

    async def unlock(self, manifest: Manifest, timeout: float) -> int:
        """Get the keys to what is sealed in a dataset and cannot be opened here yet; how many payloads that were.

        Raises KeyMissingError when nobody gives them within `timeout` s a payload, and what the store raises.
        """
        ipfs = self._host.ipfs
        await asyncio.to_thread(self._history.refresh)
        locked = await asyncio.to_thread(locked_entries, ipfs, manifest, self.ring.keys_to)
        for entry in locked:
            data = await asyncio.to_thread(ipfs.cat, entry.payload, items.MAX_PAYLOAD_BYTES)
            opens = partial(sealing.unpack(data, schema=manifest.schema).open, indices=entry.accepted)
            await self.obtain(self._campaign_of(entry.submission), entry.payload, timeout, opens)
        return len(locked)

    def _campaign_of(self, submission: int) -> int:
        revealed = self._history.find("Revealed", "SubmissionRegistry", submissionId=submission)
        if not revealed:
            raise KeyMissingError(f"submission {submission} is not on this chain", remedy="check --deployment")
        return int(revealed[0].args["jobId"])

    async def follow_revocations(self) -> None:
        """Destroy the keys to what its contributor has revoked, until cancelled."""
        while True:
            try:
                await asyncio.to_thread(self._forget_revoked)
            except HydraError as error:
                log.warning("revocations are not followed now: %s", error)
            await asyncio.sleep(REVOCATION_SECONDS)

    def _forget_revoked(self) -> None:
        self._history.refresh()
        for held in self.ring.all():
            if is_revoked(self._history.find, held.job, str(held.payload)):
                self.forget(held.payload)

    def forget(self, payload: Cid) -> None:
        """Destroy the keys to a payload, and no longer serve it. Blocking."""
        self.ring.forget(payload)
        try:
            self._host.ipfs.unpin(payload)
        except StorageError as error:
            log.debug("%s was not pinned: %s", payload, error)

    # asking

    def _keep(self, held: Held) -> None:
        """Keep keys with their payload: it is announced then, and who announces it is asked for keys."""
        self.ring.add(held)
        self._host.ipfs.pin(held.payload)

    async def _ask(self, peer: PeerId, job: int, payload: Cid, opens: Callable[[Keys], object]) -> Keys | None:
        private, recipient = sealing.new_recipient()
        about = self._about(job, payload, recipient)
        signature = await asyncio.to_thread(self._client.sign_message, about)
        body = msgspec.msgpack.encode(KeyRequest(job, str(payload), recipient, signature))
        try:
            answer = await self._host.node.request(peer, PROTOCOL, body, timeout=ANSWER_SECONDS)
            keys = sealing.open_envelope(bytes(answer.payload), private, about)
            await asyncio.to_thread(opens, keys)
        except (PeerError, StorageError) as error:
            log.debug("no keys to %s from %s: %s", payload, peer, error)
            return None
        return keys

    # answering

    async def _answer(self, peer: PeerId, message: Message) -> Message:
        try:
            request = _request.decode(message.body)
            payload = Cid.parse(request.payload)
        except (msgspec.DecodeError, InvalidCidError) as error:
            raise MalformedFrameError(f"a request for keys that cannot be read: {error}") from error
        about = self._about(request.job, payload, request.recipient)
        wallet = await asyncio.to_thread(signer_of, about, request.signature)
        held = await asyncio.to_thread(self.ring.get, payload)
        if wallet is None or held is None or held.job != request.job:
            raise NotEntitledError(f"no keys to {payload} for {wallet or 'a request without a signature'}")
        keys = await self._keys_for(wallet, held)
        log.info("keys to %s given to %s at %s", payload, wallet, peer)
        return Message(b"", sealing.put_in_envelope(keys, request.recipient, about))

    async def _keys_for(self, wallet: str, held: Held) -> Keys:
        """As much as `wallet` may open; raises NotEntitledError."""
        await asyncio.to_thread(self._history.refresh)
        payload = str(held.payload)
        access = access_of(self._history.find, held.job, payload, wallet)
        if access is Access.ALL:
            return held.keys
        if access is Access.ACCEPTED:
            return held.keys.only(await asyncio.to_thread(self._accepted, held.job, payload))
        if not is_revoked(self._history.find, held.job, payload) and self.ring.has_granted(held.payload, wallet):
            return held.keys
        raise NotEntitledError(f"{wallet} may not open {payload}", remedy="ask its holder for access")

    def _accepted(self, job: int, payload: str) -> tuple[int, ...]:
        """The accepted items of a payload, by the report that settled the campaign."""
        tallied = self._history.find("Tallied", "QualityRounds", jobId=job)[-1]
        scores = read_scores(self._host.ipfs.get_node(Cid.parse(evidence_of(self._history, tallied))))
        submission = self._history.find("Revealed", "SubmissionRegistry", jobId=job, cid=payload)[0]
        return scores.of(int(submission.args["submissionId"])).accepted

    def _about(self, job: int, payload: Cid, recipient: bytes) -> bytes:
        """What the wallet signs, and what the envelope is bound to."""
        deployment = self._client.deployment
        registry = self._client.submissions.address.lower()
        return f"hydra-keys:{deployment.chain_id}:{registry}:{job}:{payload}:{recipient.hex()}".encode()
