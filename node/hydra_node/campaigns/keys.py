"""Key distribution for sealed submissions (protocol `keys/1`).

A request carries a payload CID and an ephemeral X25519 key, signed by the requester's wallet. The response is an
envelope encrypted to that key. Any provider of the payload can respond, including validators that already hold the
keys, so a contributor cannot disclose its data selectively. Access comes from the chain (access.py) or a local grant.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated

import msgspec

from hydra_node.campaigns.access import Access, get_access, is_revoked
from hydra_node.campaigns.claims import evidence_of
from hydra_node.campaigns.keyring import KEYS_FOLDER, KeyRecord, KeyRing
from hydra_node.campaigns.scores import read_scores
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.chain.wallet.signatures import recover_signer
from hydra_node.datasets import items, sealing
from hydra_node.datasets.dataset import Manifest, locked_entries
from hydra_node.datasets.errors import KeyMissingError
from hydra_node.datasets.sealing import Keys
from hydra_node.errors import HydraError
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.frames import Message
from hydra_node.storage.errors import InvalidCidError, StorageError
from hydra_node.storage.ipld.cid import Cid

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.host import Host

log = logging.getLogger(__name__)

PROTOCOL = "keys/1"
REQUEST_TIMEOUT = 10.0
RETRY_INTERVAL = 1.0
REVOCATION_SECONDS = 5.0


class AccessDeniedError(HydraError):
    """The wallet is not authorized to receive the requested keys."""


class KeyRequest(msgspec.Struct, frozen=True, array_like=True):
    """A signed request for the keys of `payload` in campaign `job`, to be encrypted to `recipient`."""

    job: Annotated[int, msgspec.Meta(ge=0)]
    payload: Annotated[str, msgspec.Meta(max_length=128)]
    recipient: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    signature: Annotated[bytes, msgspec.Meta(min_length=65, max_length=65)]


_request = msgspec.msgpack.Decoder(KeyRequest)


class KeyExchange:
    """Client and server for `keys/1`. Create one per host, since it registers the protocol handler."""

    def __init__(self, host: Host, client: ChainClient) -> None:
        self._host = host
        self._client = client
        self._history = client.history
        self.ring = KeyRing(SecretStore(host.directory / KEYS_FOLDER))
        host.node.handle(PROTOCOL, self._handle_request)

    async def obtain(self, job: int, payload: Cid, timeout: float, verify: Callable[[Keys], object]) -> Keys:
        """Request a payload's keys from its providers, then store and return them.

        `verify` must raise StorageError for wrong keys. Raises KeyMissingError after `timeout` seconds.
        """
        try:
            async with asyncio.timeout(timeout):
                while True:
                    async for peers in self._host.exchange.candidates(payload):
                        for peer in peers:
                            if (keys := await self._request_keys(peer, job, payload, verify)) is not None:
                                await asyncio.to_thread(self._store_keys, KeyRecord(payload, job, keys))
                                return keys
                    await asyncio.sleep(RETRY_INTERVAL)
        except TimeoutError:
            raise KeyMissingError(
                f"no peer provided the keys for {payload} within {timeout:.0f} s",
                remedy="check that its contributor or another key holder is online",
            ) from None

    async def unlock(self, manifest: Manifest, timeout: float) -> int:
        """Fetch the missing keys of a dataset and return the number of payloads unlocked.

        Raises KeyMissingError after `timeout` seconds per payload, or StorageError if a payload cannot be read.
        """
        ipfs = self._host.ipfs
        await asyncio.to_thread(self._history.refresh)
        locked = await asyncio.to_thread(locked_entries, ipfs, manifest, self.ring.get_keys)
        for entry in locked:
            data = await asyncio.to_thread(ipfs.cat, entry.payload, items.MAX_PAYLOAD_BYTES)
            verify = partial(sealing.unpack(data, schema=manifest.schema).open, indices=entry.accepted)
            await self.obtain(self._campaign_of(entry.submission), entry.payload, timeout, verify)
        return len(locked)

    def _campaign_of(self, submission: int) -> int:
        revealed = self._history.find("Revealed", "SubmissionRegistry", submissionId=submission)
        if not revealed:
            raise KeyMissingError(f"submission {submission} is not on this chain", remedy="check --deployment")
        return int(revealed[0].args["jobId"])

    async def follow_revocations(self) -> None:
        """Destroy the keys of revoked submissions until canceled."""
        while True:
            try:
                await asyncio.to_thread(self._forget_revoked)
            except HydraError as error:
                log.warning("failed to process revocations: %s", error)
            await asyncio.sleep(REVOCATION_SECONDS)

    def _forget_revoked(self) -> None:
        self._history.refresh()
        for record in self.ring.all():
            if is_revoked(self._history.find, record.job, str(record.payload)):
                self.forget(record.payload)

    def forget(self, payload: Cid) -> None:
        """Destroy a payload's keys and unpin it (blocking)."""
        self.ring.forget(payload)
        try:
            self._host.ipfs.unpin(payload)
        except StorageError as error:
            log.debug("%s was not pinned: %s", payload, error)

    # Client

    def _store_keys(self, record: KeyRecord) -> None:
        """Store the keys and pin the payload, so that peers find this node as a provider of both."""
        self.ring.add(record)
        self._host.ipfs.pin(record.payload)

    async def _request_keys(
        self, peer: PeerId, job: int, payload: Cid, verify: Callable[[Keys], object]
    ) -> Keys | None:
        private, recipient = sealing.new_recipient()
        context = self._signing_context(job, payload, recipient)
        signature = await asyncio.to_thread(self._client.sign_message, context)
        body = msgspec.msgpack.encode(KeyRequest(job, str(payload), recipient, signature))
        try:
            response = await self._host.node.request(peer, PROTOCOL, body, timeout=REQUEST_TIMEOUT)
            keys = sealing.open_envelope(bytes(response.payload), private, context)
            await asyncio.to_thread(verify, keys)
        except (PeerError, StorageError) as error:
            log.debug("key request for %s to %s failed: %s", payload, peer, error)
            return None
        return keys

    # Server

    async def _handle_request(self, peer: PeerId, message: Message) -> Message:
        try:
            request = _request.decode(message.body)
            payload = Cid.parse(request.payload)
        except (msgspec.DecodeError, InvalidCidError) as error:
            raise MalformedFrameError(f"malformed key request: {error}") from error
        context = self._signing_context(request.job, payload, request.recipient)
        wallet = await asyncio.to_thread(recover_signer, context, request.signature)
        record = await asyncio.to_thread(self.ring.get, payload)
        if wallet is None or record is None or record.job != request.job:
            raise AccessDeniedError(f"no keys for {payload} are available to {wallet or 'an invalid signer'}")
        keys = await self._authorized_keys(wallet, record)
        log.info("sent keys for %s to %s at %s", payload, wallet, peer)
        return Message(b"", sealing.seal_envelope(keys, request.recipient, context))

    async def _authorized_keys(self, wallet: str, record: KeyRecord) -> Keys:
        """Return the keys that `wallet` is authorized to receive, or raise AccessDeniedError."""
        await asyncio.to_thread(self._history.refresh)
        payload = str(record.payload)
        access = get_access(self._history.find, record.job, payload, wallet)
        if access is Access.ALL:
            return record.keys
        if access is Access.ACCEPTED:
            return record.keys.only(await asyncio.to_thread(self._accepted, record.job, payload))
        if not is_revoked(self._history.find, record.job, payload) and self.ring.has_granted(record.payload, wallet):
            return record.keys
        raise AccessDeniedError(f"{wallet} is not authorized to decrypt {payload}", remedy="request access")

    def _accepted(self, job: int, payload: str) -> tuple[int, ...]:
        """Return the payload's accepted item indices from the final scoring report."""
        tallied = self._history.find("Tallied", "QualityRounds", jobId=job)[-1]
        scores = read_scores(self._host.ipfs.get_node(Cid.parse(evidence_of(self._history, tallied))))
        submission = self._history.find("Revealed", "SubmissionRegistry", jobId=job, cid=payload)[0]
        return scores.of(int(submission.args["submissionId"])).accepted

    def _signing_context(self, job: int, payload: Cid, recipient: bytes) -> bytes:
        """Return the message that the wallet signs, which is also the envelope's HPKE `info`."""
        deployment = self._client.deployment
        registry = self._client.submissions.address.lower()
        return f"hydra-keys:{deployment.chain_id}:{registry}:{job}:{payload}:{recipient.hex()}".encode()
