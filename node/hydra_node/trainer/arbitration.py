"""Client of the ViewArbiter contract, which anchors the first view and decides who continues after a loss of quorum.

Majorities are weighted by verified work (`ViewArbiter.weightOf`).

The survivors sign a takeover, and the one with the longest log proposes it with a bond. It takes effect after
`takeoverSeconds` unless a live majority objects, which burns the bond. A majority that has only just recovered
pardons the takeover instead, which refunds the bond. A trainer takes part only while it holds a lease: it must have
read from the chain, within the last `takeoverSeconds / 2`, that no takeover is pending.
"""

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Literal

import msgspec
from eth_hash.auto import keccak

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import format_hydra, pluralize
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.signatures import recover_typed_data_signer
from hydra_node.collective.membership.takeover import STRANDED, MemberProgress, rank_candidates, restart_quorum
from hydra_node.collective.options import MAX_FIRST_VIEW
from hydra_node.collective.protocol.events import Role
from hydra_node.collective.protocol.record import View
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.collective.runtime.driver import Collective
from hydra_node.jobs.rulings import ArbiterState, PendingTakeover
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Message
from hydra_node.trainer.monitor import JobMonitor

REQUEST_TIMEOUT = 5.0
GATHER_SECONDS = 10.0  # for trainers that have joined to come online, before a view is anchored without them
TURN_SECONDS = 3.0  # between the anchoring attempts of successive trainers
MIN_VIEW_OVERLAP = 2 / 3  # with the view on chain; below it, the current view is recorded

RequestKind = Literal["standing", "takeover", "objection", "pardon", "view"]


class ArbiterRequest(msgspec.Struct, frozen=True):
    """A request for a trainer's status, or for its signature on a statement about `members` (wallet addresses).

    `height` is the log height of a takeover's proposer; `number` is a view number.
    """

    about: RequestKind
    members: tuple[str, ...] = ()
    height: int = 0
    number: int = 0


_request_decoder = msgspec.msgpack.Decoder(ArbiterRequest)
_status_decoder = msgspec.msgpack.Decoder(MemberProgress)


class Arbitration:
    """One trainer's arbiter client for one job. `collective` is a getter because the collective needs `ruling`."""

    def __init__(
        self, node: PeerNode, monitor: JobMonitor, first_step: int, collective: Callable[[], Collective]
    ) -> None:
        self.ruling = Ruling(until=-math.inf, anchor=frozenset(), first_step=first_step)
        self._node = node
        self._monitor = monitor
        self._client = client = monitor.client
        self._job_id = job_id = monitor.job_id
        self._collective = collective
        self._report = monitor.report
        self._state = ArbiterState()
        self._min_trainers = client.training.terms(job_id).min_trainers
        self._gathering_since: float | None = None
        self._refusals: Counter[str] = Counter()
        self._window = float(client.arbiter.takeover_seconds())
        self._stalled_since: float | None = None
        self._member_since: float | None = None
        self._protocol = f"arbiter/1/{client.deployment.chain_id}/{client.arbiter.address.lower()}/{job_id}"

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        """Serve other trainers' requests while the context is active."""
        unregister = self._node.handle(self._protocol, self._handle_request)
        try:
            yield
        finally:
            unregister()

    def read(self, *, paused: bool = False) -> None:
        """Update the ruling from the monitor's latest poll. A `paused` trainer holds no lease."""
        monitor = self._monitor
        before, self._state = self._state, monitor.arbiter
        self._report_cancellation(before)
        # Leases are not renewed while a takeover is pending, so all of them expire before it takes effect.
        until = self.ruling.until if self._state.pending is not None else monitor.read_at + self._window / 2
        if paused or (monitor.proposed is not None and monitor.proposed.result.rollback):
            until = -math.inf  # further steps might never be paid
        self.ruling = replace(self._state.ruling(monitor.roster, self.ruling.first_step), until=until)

    async def act(self) -> None:
        """Send the arbiter transaction that is due, if any."""
        role, pending = self._standing().role, self._state.pending
        now = asyncio.get_running_loop().time()
        if role not in STRANDED or pending is not None:
            self._stalled_since = None
        if role is not Role.MEMBER:
            self._member_since = None
        elif self._member_since is None:
            self._member_since = now
        if not self._state.members:
            await self._anchor(now)
        elif pending is not None:
            # Not only its members complete a takeover, since they could otherwise suspend all leases indefinitely.
            if self._monitor.now >= pending.effective_at:
                await asyncio.to_thread(self._complete)
            elif self._member_since is not None and (
                # Signatures do not expire, so the proposer may have kept one from an earlier outage.
                self._client.address not in pending.members or now > self._member_since + 1.5 * self._window
            ):
                await self._object(pending)
        elif role is Role.MEMBER:
            await self._record_view()
        elif role in STRANDED:
            self._stalled_since = now if self._stalled_since is None else self._stalled_since
            # A canceled takeover proves that a majority is alive, so a partitioned minority backs off exponentially.
            if now >= self._stalled_since + self._window / 2 * 2**self._state.cancelled:
                await self._take_over(now - self._stalled_since)

    async def _anchor(self, now: float) -> None:
        """Anchor a view of the trainers that are online. They take turns, so that usually only one pays for gas."""
        active, me, arbiter = self._monitor.active, self._client.address, self._client.arbiter
        responses = await self._broadcast(ArbiterRequest("standing"))
        online = [wallet for peer, wallet in active.items() if responses.get(peer) and self._refusals[wallet] < 3]
        members = _ascending([me, *online][:MAX_FIRST_VIEW])
        if len(members) < self._min_trainers:
            self._gathering_since = None
            self._refusals.clear()
            return
        self._gathering_since = self._gathering_since or now
        delay = TURN_SECONDS * members.index(me) + (GATHER_SECONDS if len(members) < len(active) else 0)
        if now < self._gathering_since + delay:
            return
        members = await asyncio.to_thread(self._eligible, members)
        if len(members) < self._min_trainers or me not in members:
            return
        signatures = await self._collect_signatures(ArbiterRequest("view", members))
        self._refusals.update(refused := set(members) - set(signatures))
        if not refused:
            await asyncio.to_thread(arbiter.anchor_view, self._job_id, members, [signatures[each] for each in members])
            text = f"anchored a view of {pluralize(len(members), 'trainer')}"
            self._report("anchored", text, {"job": self._job_id, "members": list(members)})

    def _eligible(self, members: tuple[str, ...]) -> tuple[str, ...]:
        """Return the members that may anchor now. After a rollback, newcomers do not wait for those who stalled."""

        def allowed(*wallets: str) -> bool:
            return self._client.arbiter.anchor_time(self._job_id, wallets) <= self._monitor.now

        return members if allowed(*members) else tuple(filter(allowed, members))

    async def _weight(self, wallets: Iterable[str]) -> int:
        return await asyncio.to_thread(self._client.arbiter.weight_of, self._job_id, list(wallets))

    async def _majority(self, request: ArbiterRequest) -> list[bytes]:
        """Return the recorded members' signatures, or an empty list unless they have most of the weight."""
        recorded, signatures = self._state.members, await self._collect_signatures(request)
        total = await self._weight(recorded)
        if request.about == "view":
            ledger = await asyncio.to_thread(self._client.escrow.ledger, self._job_id)
            total += ledger.total - ledger.claimed
        if 2 * await self._weight(signatures.keys() & recorded) <= total:
            return []
        return [signatures.get(wallet, b"") for wallet in recorded]

    def _complete(self) -> None:
        """Complete the takeover, unless another trainer already did."""
        try:
            self._client.arbiter.complete_takeover(self._job_id)
        except RevertedError as error:
            if error.error_name != "NoTakeover":
                raise

    async def _take_over(self, waited: float) -> None:
        """Propose a takeover by the surviving or restarted trainers, if this one has the longest log."""
        me = str(self._node.peer_id)
        standings = {me: self._standing()}
        for peer, response in (await self._broadcast(ArbiterRequest("standing"))).items():
            with contextlib.suppress(msgspec.DecodeError, RecursionError):
                standings[peer] = _status_decoder.decode(response)
        recorded, trainers = self._state.members, self._monitor.roster.trainers
        if waited > 2 * self._window:
            # Peers without weight have had their turn, and could block a takeover by misreporting their progress.
            standings = {peer: at for peer, at in standings.items() if await self._weight([trainers[PeerId(peer)]])}
        # A peer that is still bootstrapping may be about to load its local checkpoint.
        reported = {trainers.get(PeerId(peer)) for peer, at in standings.items() if at.role is not Role.FORMING}
        absent = sum(wallet not in reported for wallet in recorded)
        candidates = rank_candidates(standings, restart_quorum(len(recorded), absent, waited, self._window))
        survivors = [peer for peer in candidates if trainers.get(PeerId(peer)) in recorded]
        if not survivors or survivors[0] != me:
            return
        wallets = {trainers[PeerId(peer)] for peer in survivors}
        indices = [index for index, wallet in enumerate(recorded) if wallet in wallets]
        members = tuple(recorded[index] for index in indices)
        signatures = await self._collect_signatures(ArbiterRequest("takeover", members, self._standing().height))
        if not all(wallet in signatures for wallet in members) or not await self._weight(members):
            return
        arbiter = self._client.arbiter

        def propose() -> int:
            bond = arbiter.bond()
            with actions.ensure_allowance(self._client, arbiter.address, bond):
                arbiter.propose_takeover(self._job_id, recorded, indices, [signatures[wallet] for wallet in members])
            return bond

        bond = await asyncio.to_thread(propose)
        cause = "quorum lost" if standings[me].role is Role.WAITING else "all trainers restarted"
        text = (
            f"{cause}: proposed a takeover by {pluralize(len(members), 'trainer')} with a bond of {format_hydra(bond)};"
            f" it takes effect in {self._window:.0f} s unless a majority objects"
        )
        self._report("takeover_proposed", text, {"job": self._job_id, "members": list(members)})

    def _report_cancellation(self, before: ArbiterState) -> None:
        """Report what happened to the bond if this trainer's takeover was canceled since `before`."""
        pending, after = before.pending, self._state
        if pending is None or pending.proposer != self._client.address or after.cancelled == before.cancelled:
            return
        outcome = "refunded" if after.pardoned else "burned because the swarm never lost its quorum"
        text = f"this trainer's takeover was canceled; its bond was {outcome}"
        self._report("takeover_ended", text, {"job": self._job_id, "pardoned": after.pardoned})

    async def _object(self, pending: PendingTakeover) -> None:
        """Cancel a takeover with a majority's signatures, as a pardon if that majority only recently recovered."""
        # Peers sign neither until they have seen the takeover, so the request that saves the bond must come last.
        objections = await self._majority(ArbiterRequest("objection", pending.members))
        pardons = await self._majority(ArbiterRequest("pardon", pending.members)) if self._recently_recovered() else []
        if signed := pardons or objections:
            cancel = self._client.arbiter.cancel_takeover
            await asyncio.to_thread(cancel, self._job_id, bool(pardons), self._state.members, signed)
            self._report("takeover_cancelled", "canceled a takeover: the swarm has a quorum", {"job": self._job_id})

    def _recently_recovered(self) -> bool:
        """Return whether this trainer was without a quorum recently enough to justify a takeover."""
        since = self._member_since
        return since is None or asyncio.get_running_loop().time() < since + self._window / 2

    async def _record_view(self) -> None:
        """As leader, record the current view before too few recorded members remain to object or take over."""
        view = self._collective().view
        if view is None or view.members[0] != self._node.peer_id or view.number <= self._state.number:
            return
        members, recorded = self._wallets(view), self._state.members
        if MIN_VIEW_OVERLAP * max(len(members), len(recorded)) <= len(set(members) & set(recorded)):
            return
        if signed := await self._majority(ArbiterRequest("view", members, number=view.number)):
            record = self._client.arbiter.record_view
            await asyncio.to_thread(record, self._job_id, view.number, members, recorded, signed)

    def _wallets(self, view: View) -> tuple[str, ...]:
        return _ascending(wallet for peer, wallet in self._monitor.active.items() if peer in view.members)

    def _standing(self) -> MemberProgress:
        return self._collective().progress

    async def _collect_signatures(self, request: ArbiterRequest) -> dict[str, bytes]:
        """Collect valid signatures by wallet, including our own. One invalid signature would revert the call."""
        responses, typed = (
            await self._broadcast(request),
            build_typed_data(self._client, self._job_id, self._state, request),
        )
        signed = {wallet: responses.get(peer, b"") for peer, wallet in self._monitor.active.items()}
        signed = {
            wallet: each for wallet, each in signed.items() if each and recover_typed_data_signer(typed, each) == wallet
        }
        return signed | {self._client.address: self._sign(request)}

    async def _broadcast(self, request: ArbiterRequest) -> Mapping[PeerId, bytes]:
        """Send a request to all other trainers; unreachable ones map to an empty response."""
        message = Message(msgspec.msgpack.encode(request))

        async def one(peer: PeerId) -> bytes:
            try:
                return (await self._node.request(peer, self._protocol, message.body, timeout=REQUEST_TIMEOUT)).body
            except PeerError:
                return b""

        peers = [peer for peer in self._monitor.active if peer != self._node.peer_id]
        return dict(zip(peers, await asyncio.gather(*map(one, peers)), strict=True))

    async def _handle_request(self, peer: PeerId, message: Message) -> Message:
        """Sign the requested statement if this trainer agrees with it; an empty response is a rejection."""
        try:
            request = _request_decoder.decode(message.body)
        except (msgspec.DecodeError, RecursionError) as error:
            raise MalformedFrameError(f"malformed arbiter request: {error}") from error
        standing, view = self._standing(), self._collective().view
        if peer not in self._monitor.active:
            return Message(b"")
        if request.about == "standing":
            return Message(msgspec.msgpack.encode(standing))
        if request.about == "takeover":
            agrees = standing.role in STRANDED and standing.height <= request.height
        elif request.about == "view" and not self._state.members:
            agrees = not request.number and set(request.members) <= set(self._monitor.active.values())
        elif request.about == "view":
            agrees = view is not None and (request.number, request.members) == (view.number, self._wallets(view))
        else:
            pending = self._state.pending
            agrees = standing.role is Role.MEMBER and pending is not None and pending.members == request.members
            agrees = agrees and (request.about == "objection" or self._recently_recovered())
        return Message(await asyncio.to_thread(self._sign, request) if agrees else b"")

    def _sign(self, request: ArbiterRequest) -> bytes:
        return self._client.sign_typed_data(build_typed_data(self._client, self._job_id, self._state, request))


def build_typed_data(client: ChainClient, job_id: int, known: ArbiterState, request: ArbiterRequest) -> dict[str, Any]:
    """Build the EIP-712 typed data that a trainer signs and the contract verifies."""
    values: dict[str, tuple[str, Any]] = {
        "jobId": ("uint256", job_id),
        "epoch": ("uint64", known.epoch),
        "number": ("uint64", request.number if request.about == "view" else known.number),
        "cancelled": ("uint256", known.cancelled),
        "members": ("address[]", list(request.members)),
    }
    if request.about == "view":
        del values["cancelled"]
    elif request.about in {"objection", "pardon"}:
        packed = b"".join(bytes(12) + bytes.fromhex(member[2:]) for member in values.pop("members")[1])
        values["membersHash"] = ("bytes32", keccak(packed))
    domain = {
        "name": ("string", "Hydra views"),
        "version": ("string", "1"),
        "chainId": ("uint256", client.deployment.chain_id),
        "verifyingContract": ("address", client.arbiter.address),
    }
    kind = request.about.capitalize()
    return {
        "types": {"EIP712Domain": _fields(domain), kind: _fields(values)},
        "primaryType": kind,
        "domain": {name: value for name, (_, value) in domain.items()},
        "message": {name: value for name, (_, value) in values.items()},
    }


def _ascending(wallets: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(wallets, key=str.lower))


def _fields(values: Mapping[str, tuple[str, Any]]) -> list[dict[str, str]]:
    return [{"name": name, "type": kind} for name, (kind, _) in values.items()]
