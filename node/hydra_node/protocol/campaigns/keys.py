"""Key distribution for sealed submissions (protocol `keys/1`).

A request carries a payload CID and an ephemeral X25519 key, signed by the requester's wallet. The response is an
envelope encrypted to that key. Any provider of the payload can respond, including validators that already hold the
keys, so a contributor cannot disclose its data selectively. Who may decrypt what follows from the chain alone, so all
key holders agree.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from enum import Enum
from typing import Annotated

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from hydra_node.chain.bindings.events import Accepted, CommitteeDrawn, Revealed, Revoked, VoteOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.contracts.poller import Urgency
from hydra_node.chain.contracts.projection import validator_weights
from hydra_node.chain.enums import State
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.chain.wallet.signatures import recover_signer
from hydra_node.datasets import sealing
from hydra_node.datasets.campaign_manifest import Manifest, ManifestEntry, locked_entries
from hydra_node.datasets.errors import KeyMissingError
from hydra_node.datasets.sealing import Keys
from hydra_node.errors import HydraError
from hydra_node.ipfs.errors import InvalidCidError, StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.tasks import cancel_all
from hydra_node.p2p.transport.frames import Message
from hydra_node.protocol.campaigns.documents import download_scores
from hydra_node.protocol.campaigns.keyring import KEYS_FOLDER, KeyRecord, KeyRing
from hydra_node.protocol.claims import final_result

log = logging.getLogger(__name__)


KEY_STAKE_PERCENT = 98


class ItemAccess(Enum):
    """The items of a submission that a wallet may decrypt."""

    NONE = "none"
    ACCEPTED = "accepted items"
    ALL = "all items"


def get_access(client: ChainClient, job_id: int, wallet: str) -> ItemAccess:
    """Return what `wallet` may decrypt of a campaign's revealed, unrevoked submissions.

    Committee members and jurors may decrypt all items until the campaign ends. The sponsor may decrypt accepted items
    after settlement, when the rewards are final.
    """
    history = client.history
    wallet = wallet.lower()
    job = job_state(history, job_id)
    if job.ended_at:
        return ItemAccess.ACCEPTED if job.state == State.SETTLED and job.sponsor.lower() == wallet else ItemAccess.NONE
    if not job.started_at:
        return ItemAccess.NONE
    draw = history.find(CommitteeDrawn, job_id=job_id)[-1].committee.draw
    members = {event.validator.lower() for event in history.find(Accepted, job_id=job_id, draw=draw)}
    if wallet in members:
        return ItemAccess.ALL
    snapshots = {event.vote.snapshot for event in history.find(VoteOpened, job_id=job_id)} - {0}
    juries = (validator_weights(history, snapshot) for snapshot in snapshots)
    return ItemAccess.ALL if any(wallet in _largest(jury) for jury in juries) else ItemAccess.NONE


def is_revoked(history: EventStore, record: KeyRecord, now: int) -> bool:
    """Return whether a payload's keys must be destroyed at chain time `now`.

    Several submissions can name one CID. Its keys remain while any of them is judged or delivered. Afterward only the
    contributor counts who first committed to the true items root, which a copier learns only from that reveal.
    """
    revoked = {event.submission_id: event.deferred for event in history.find(Revoked, job_id=record.job)}
    reveals = history.find(Revealed, job_id=record.job, cid=str(record.payload))
    if not revoked or not reveals:
        return False
    job = job_state(history, record.job)
    if not job.ended_at or now < job.ended_at + job.notice_seconds:
        return not any(revoked.get(event.submission_id, True) for event in reveals)
    genuine = [event for event in reveals if event.items_root == record.items_root] or reveals
    owner = min(genuine, key=lambda event: event.submission_id).contributor
    return all(event.submission_id in revoked for event in genuine if event.contributor == owner)


def _largest(weights: Mapping[str, int]) -> set[str]:
    """Return the lowercase addresses of the fewest validators that hold KEY_STAKE_PERCENT of the weight."""
    chosen = set()
    held = 0
    total = sum(weights.values())
    for weight, validator in sorted(((weight, name.lower()) for name, weight in weights.items()), reverse=True):
        if 100 * held < KEY_STAKE_PERCENT * total:
            chosen.add(validator)
            held += weight
    return chosen


PROTOCOL = "keys/1"
REQUEST_TIMEOUT = 10.0
RETRY_INTERVAL = 1.0
REVOCATION_SECONDS = 5.0


class KeyRequest(msgspec.Struct, frozen=True, array_like=True):
    """A signed request for the keys of `payload` in campaign `job`, to be encrypted to `recipient`."""

    job: Annotated[int, msgspec.Meta(ge=0)]
    payload: Annotated[str, msgspec.Meta(max_length=128)]
    recipient: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    signature: Annotated[bytes, msgspec.Meta(min_length=65, max_length=65)]


class KeyExchange:
    """Client and server for `keys/1`. At most one per host may `serve`, since that registers the protocol handler."""

    def __init__(self, host: Host, client: ChainClient, *, serve: bool = True) -> None:
        self._host = host
        self._client = client
        self._history = client.history
        self.ring = KeyRing(SecretStore(host.directory / KEYS_FOLDER))
        self._serving = HandlerThreads(PROTOCOL, host.node.subnet, threads=4, share=2)
        self._refreshing = threading.Lock()
        self._now = 0
        self._refresh_at = 0.0
        if serve:
            host.node.handle(PROTOCOL, self._handle_request)

    async def obtain(self, job: int, payload: Cid, timeout: float, verify: Callable[[Keys], Awaitable[bytes]]) -> Keys:
        """Request a payload's keys from its providers, then store and return them.

        `verify` returns the items root, or raises StorageError for wrong keys. Raises KeyMissingError after `timeout`
        seconds.
        """
        try:
            async with asyncio.timeout(timeout):
                while True:
                    async for peers in self._host.exchange.candidates(payload):
                        record = await self._race(peers, job, payload, verify)
                        if record:
                            await asyncio.to_thread(self.ring.add, record)
                            return record.keys
                    await self._host.exchange.pause(RETRY_INTERVAL)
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
            await self._unlock_entry(entry, timeout)
        return len(locked)

    async def _unlock_entry(self, entry: ManifestEntry, timeout: float) -> None:
        revealed = self._history.find(Revealed, submission_id=entry.submission)
        if not revealed:
            raise KeyMissingError(f"submission {entry.submission} is not on this chain", remedy="check --deployment")
        sealed = sealing.unpack(await asyncio.to_thread(self._host.ipfs.cat, entry.payload))

        async def verify(keys: Keys) -> bytes:
            await asyncio.to_thread(sealed.open, keys, entry.accepted)
            return revealed[0].items_root

        await self.obtain(revealed[0].job_id, entry.payload, timeout, verify)
        await asyncio.to_thread(self._host.ipfs.pin, entry.payload)  # so that peers find this node as a key holder

    async def follow_revocations(self) -> None:
        """Destroy the keys of revoked submissions until canceled."""
        updates = self._client.poller.subscribe()
        is_failing = False
        while True:
            try:
                await updates.next(Urgency.IDLE)  # a request for keys makes its own check
                await asyncio.to_thread(self._forget_revoked)
                is_failing = False
            except HydraError as error:
                log.log(logging.DEBUG if is_failing else logging.WARNING, "failed to process revocations: %s", error)
                is_failing = True
            await asyncio.sleep(REVOCATION_SECONDS)

    def _forget_revoked(self) -> None:
        now = self._history.now
        for record in self.ring.all():
            if is_revoked(self._history, record, now):
                self._forget(record.payload, record.job)

    def _forget(self, payload: Cid, job: int) -> None:
        """Destroy a payload's keys, and unpin it unless another campaign needs it (blocking)."""
        self.ring.forget(payload, job)
        if self.ring.get(payload):
            return
        try:
            self._host.ipfs.unpin(payload)
        except StorageError as error:
            log.debug("%s was not pinned: %s", payload, error)

    # Client

    async def _race(
        self, peers: Sequence[PeerId], job: int, payload: Cid, verify: Callable[[Keys], Awaitable[bytes]]
    ) -> KeyRecord | None:
        """Ask all peers at once, so that silent ones cannot use up the timeout."""
        private, recipient = sealing.new_recipient()
        context = self._signing_context(job, payload, recipient)
        signature = await asyncio.to_thread(self._client.sign_message, context)
        body = msgspec.msgpack.encode(KeyRequest(job, str(payload), recipient, signature))

        requests = [asyncio.create_task(self._request_keys(peer, body, private, context)) for peer in peers]
        try:
            for response in asyncio.as_completed(requests):
                keys = await response
                try:
                    if keys is not None:
                        return KeyRecord(payload, job, keys, await verify(keys))
                except StorageError as error:
                    log.debug("a peer sent wrong keys for %s: %s", payload, error)
            return None
        finally:
            await cancel_all(requests)

    async def _request_keys(self, peer: PeerId, body: bytes, private: X25519PrivateKey, context: bytes) -> Keys | None:
        try:
            response = await self._host.node.request(peer, PROTOCOL, body, timeout=REQUEST_TIMEOUT)
            return await asyncio.to_thread(sealing.open_envelope, bytes(response.payload), private, context)
        except (PeerError, StorageError) as error:
            log.debug("key request to %s failed: %s", peer, error)
        except (OSError, MemoryError):
            raise
        except Exception:  # one peer's input must not abort the requests to all others
            log.exception("unexpected failure of a key request to %s", peer)
        return None

    # Server

    async def _handle_request(self, peer: PeerId, message: Message) -> Message:
        try:
            request = msgspec.msgpack.decode(message.body, type=KeyRequest)
            payload = Cid.parse(request.payload)
        except (msgspec.DecodeError, RecursionError, InvalidCidError) as error:
            raise MalformedFrameError(f"malformed key request: {error}") from error
        return await self._serving.run(peer, self._respond, peer, request, payload)

    def _respond(self, peer: PeerId, request: KeyRequest, payload: Cid) -> Message:
        context = self._signing_context(request.job, payload, request.recipient)
        wallet = recover_signer(context, request.signature)
        record = self.ring.get(payload, request.job)
        if wallet is None or record is None:
            raise HydraError(f"no keys for {payload} are available to {wallet or 'an invalid signer'}")
        keys = self._authorized_keys(wallet, record)
        log.info("sent keys for %s to %s at %s", payload, wallet, peer)
        return Message(b"", sealing.seal_envelope(keys, request.recipient, context))

    def _refresh(self) -> None:
        """Read the chain, unless that would take over a tenth of the time: anyone can send requests."""
        with self._refreshing:
            started = time.monotonic()
            if started >= self._refresh_at:
                self._history.refresh()
                self._now = self._history.now
                self._refresh_at = started + min(10 * (time.monotonic() - started), REVOCATION_SECONDS)

    def _authorized_keys(self, wallet: str, record: KeyRecord) -> Keys:
        """Return the keys that `wallet` is authorized to receive, or raise HydraError."""
        self._refresh()
        if is_revoked(self._history, record, self._now):
            raise HydraError(f"{record.payload} was revoked")
        # Before the reveal, a validator could still submit the data as its own.
        reveals = self._history.find(Revealed, job_id=record.job, cid=str(record.payload))
        access = get_access(self._client, record.job, wallet) if reveals else ItemAccess.NONE
        if access is ItemAccess.ALL:
            return record.keys
        result = final_result(self._history, record.job)
        if access is ItemAccess.ACCEPTED and result:
            scores = download_scores(self._host.ipfs, result.evidence_cid, timeout=None)
            ids = {event.submission_id for event in reveals}
            accepted = [index for entry in scores.submissions if entry.id in ids for index in entry.accepted]
            return record.keys.only(accepted)
        raise HydraError(f"{wallet} is not authorized to decrypt {record.payload}", remedy="ask its sponsor")

    def _signing_context(self, job: int, payload: Cid, recipient: bytes) -> bytes:
        """Return the message that the wallet signs, which is also the envelope's HPKE `info`."""
        deployment = self._client.deployment
        registry = self._client.submissions.address.lower()
        return f"hydra-keys:{deployment.chain_id}:{registry}:{job}:{payload}:{recipient.hex()}".encode()
