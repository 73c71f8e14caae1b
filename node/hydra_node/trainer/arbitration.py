"""A trainer and the contract ViewArbiter: who may go on when a swarm has lost its majority for good.

Those who are left sign a takeover, and the one that has come furthest proposes it with a bond. It is in effect after
`takeoverSeconds`, unless a majority that is alive objects; one that was lost and came back meanwhile pardons, and the
bond is not burned. Everybody reads the chain all the while, and takes part only if it has read, within half of that
time, that no takeover waits.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Literal

import msgspec
from eth_hash.auto import keccak

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.logs import Event
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.wallet.signatures import signer_of_typed_data
from hydra_node.collective.membership.takeover import STRANDED, Standing, enough_back, takers
from hydra_node.collective.protocol.events import Role
from hydra_node.collective.protocol.record import View
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.collective.runtime.driver import Collective
from hydra_node.jobs.admission import Roster
from hydra_node.jobs.rulings import Pending, Verdict, verdict
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Message
from hydra_node.trainer.posting import Reporter

ASK_SECONDS = 5.0
KNOWN_PART = 2 / 3
"""How much of the swarm's view and of the one on chain must be the same; else the newer one is recorded."""


About = Literal["standing", "takeover", "objection", "pardon", "view"]


class Consent(msgspec.Struct, frozen=True):
    """Asks a trainer where it stands, or for its signature under a statement about `members` (accounts).

    `height` is how far a taker's log reaches, `number` that of a view.
    """

    about: About
    members: tuple[str, ...] = ()
    height: int = 0
    number: int = 0


_consents = msgspec.msgpack.Decoder(Consent)
_standings = msgspec.msgpack.Decoder(Standing)


class Arbitration:
    """Of one trainer in one job. `collective` gives the member of the swarm, which in turn needs `ruling`."""

    def __init__(
        self, node: PeerNode, client: ChainClient, job_id: int, collective: Callable[[], Collective], report: Reporter
    ) -> None:
        self.ruling = Ruling(until=-math.inf)
        self._node = node
        self._client = client
        self._job_id = job_id
        self._collective = collective
        self._report = report
        self._verdict = Verdict()
        self._roster = Roster({}, {})
        self._window = float(client.arbiter.takeover_seconds())
        self._waits_since: float | None = None
        self._member_since: float | None = None
        self._protocol = f"arbiter/1/{client.deployment.chain_id}/{client.arbiter.address.lower()}/{job_id}"

    @contextlib.contextmanager
    def answering(self) -> Iterator[None]:
        """Answers the other trainers meanwhile."""
        undo = self._node.handle(self._protocol, self._answer)
        try:
            yield
        finally:
            undo()

    def read(self, events: Iterable[Event], roster: Roster, read_at: float) -> None:
        """Takes what the chain said at `read_at`, on the event loop's clock."""
        before, self._roster, self._verdict = self._verdict, roster, verdict(events, self._job_id)
        self._tell_proposer(before)
        # While a takeover waits, nobody's time is made longer: so it is over before the others go on.
        until = self.ruling.until if self._verdict.pending is not None else read_at + self._window / 2
        self.ruling = Ruling(self._verdict.founder_peers(roster), until)

    async def act(self) -> None:
        """Does on chain what is due. Raises HydraError."""
        role, pending = self._standing().role, self._verdict.pending
        now = asyncio.get_running_loop().time()
        if role not in STRANDED or pending is not None:
            self._waits_since = None
        if role is not Role.MEMBER:
            self._member_since = None
        elif self._member_since is None:
            self._member_since = now
        if pending is not None:
            if self._client.address in pending.members:
                if await asyncio.to_thread(chain_time, self._client.rpc) >= pending.effective_at:
                    await asyncio.to_thread(self._complete)
            elif role is Role.MEMBER:
                await self._object(pending)
        elif role is Role.MEMBER:
            await self._keep_known()
        elif role in STRANDED:
            self._waits_since = now if self._waits_since is None else self._waits_since
            # A majority that objected is alive: those cut off from it give it ever more time.
            if now >= self._waits_since + self._window / 2 * 2**self._verdict.cancelled:
                await self._take_over(now - self._waits_since)

    def _complete(self) -> None:
        """Puts the takeover into effect; the first of its members does so for all."""
        try:
            self._client.arbiter.complete_takeover(self._job_id)
        except RevertedError as error:
            if error.error_name != "NoTakeover":
                raise

    async def _take_over(self, waited: float) -> None:
        """Proposes that those who are left, or back, go on, if this one has come furthest of them."""
        me = str(self._node.peer_id)
        standings = {me: self._standing()}
        for peer, answer in (await self._ask(Consent("standing"))).items():
            with contextlib.suppress(msgspec.DecodeError):
                standings[peer] = _standings.decode(answer)
        recorded, trainers = await self._recorded(), self._roster.trainers
        # Who is still forming may be about to read the state on its disk.
        told = {trainers.get(PeerId(peer)) for peer, at in standings.items() if at.role is not Role.FORMING}
        absent = sum(wallet not in told for wallet in recorded)
        able = takers(standings, enough_back(len(recorded), absent, waited, self._window))
        going = [peer for peer in able if trainers.get(PeerId(peer)) in recorded]
        if not going or going[0] != me:
            return
        wallets = {trainers[PeerId(peer)] for peer in going}
        places = [place for place, wallet in enumerate(recorded) if wallet in wallets]
        members = tuple(recorded[place] for place in places)
        signatures = await self._signatures(Consent("takeover", members, self._standing().height))
        if not all(wallet in signatures for wallet in members):
            return
        arbiter = self._client.arbiter
        current = recorded if self._verdict.members is not None else ()

        def propose() -> int:
            bond = arbiter.bond()
            with actions.allowed(self._client, arbiter.address, bond):
                arbiter.propose_takeover(self._job_id, current, places, [signatures[wallet] for wallet in members])
            return bond

        bond = await asyncio.to_thread(propose)
        lost = "the swarm lost its majority" if standings[me].role is Role.WAITING else "all trainers were gone at once"
        those = "this trainer goes" if len(members) == 1 else f"{len(members)} trainers go"
        text = (
            f"{lost}: {those} on in {self._window:.0f} s unless a majority objects;"
            f" {format_hydra(bond)} are put down for it until then"
        )
        self._report("takeover_proposed", text, {"job": self._job_id, "members": list(members)})

    def _tell_proposer(self, before: Verdict) -> None:
        """Says what became of this trainer's bond, if its takeover was cancelled since `before`."""
        pending, after = before.pending, self._verdict
        if pending is None or pending.proposer != self._client.address or after.cancelled == before.cancelled:
            return
        outcome = (
            "its bond is back" if after.pardoned else "its bond is burned: a majority had been at work all the time"
        )
        text = f"this trainer need not take over: {outcome}"
        self._report("takeover_ended", text, {"job": self._job_id, "pardoned": after.pardoned})

    async def _object(self, pending: Pending) -> None:
        """Has a majority that is alive cancel a takeover, and pardon it if that majority was away."""
        recorded = await self._recorded()
        choices: tuple[About, ...] = ("pardon", "objection") if self._was_away() else ("objection",)
        for about in choices:
            signatures = await self._signatures(Consent(about, pending.members))
            signed = [signatures.get(wallet, b"") for wallet in recorded]
            if 2 * sum(map(bool, signed)) > len(recorded):
                break
        current = recorded if self._verdict.members is not None else ()
        await asyncio.to_thread(self._client.arbiter.cancel_takeover, self._job_id, about == "pardon", current, signed)
        self._report("takeover_cancelled", "a takeover was cancelled: the swarm is alive", {"job": self._job_id})

    def _was_away(self) -> bool:
        """Whether this trainer, or its majority, was away so lately that a takeover may have been proposed for that."""
        since = self._member_since
        return since is None or asyncio.get_running_loop().time() < since + self._window / 2

    async def _keep_known(self) -> None:
        """Has the leader show the chain a newer view, before too few are left of those who may object or take over."""
        view = self._collective().view
        if view is None or view.members[0] != self._node.peer_id or view.number <= self._verdict.number:
            return
        members, recorded = self._wallets(view), await self._recorded()
        if KNOWN_PART * max(len(members), len(recorded)) <= len(set(members) & set(recorded)):
            return
        signatures = await self._signatures(Consent("view", members, number=view.number))
        signed = [signatures.get(wallet, b"") for wallet in recorded]
        if 2 * sum(map(bool, signed)) > len(recorded):
            current = recorded if self._verdict.members is not None else ()
            await asyncio.to_thread(
                self._client.arbiter.record_view, self._job_id, view.number, members, current, signed
            )

    def _wallets(self, view: View) -> tuple[str, ...]:
        known = self._roster.trainers
        return tuple(sorted(known[PeerId(peer)] for peer in view.members if peer in known))

    async def _recorded(self) -> tuple[str, ...]:
        if self._verdict.members is not None:
            return self._verdict.members
        return tuple(await asyncio.to_thread(self._client.training.trainers, self._job_id))

    def _standing(self) -> Standing:
        return self._collective().standing

    # asking and answering

    async def _signatures(self, consent: Consent) -> dict[str, bytes]:
        """By account, this one's too; the contract would refuse all of them for a single false one."""
        answers, typed = await self._ask(consent), statement(self._client, self._job_id, self._verdict, consent)
        signed = {self._roster.trainers[peer]: signature for peer, signature in answers.items()}
        signed = {
            wallet: each for wallet, each in signed.items() if each and signer_of_typed_data(typed, each) == wallet
        }
        return signed | {self._client.address: self._sign(consent)}

    async def _ask(self, consent: Consent) -> Mapping[PeerId, bytes]:
        """What the trainers answer who can be reached."""
        message = Message(msgspec.msgpack.encode(consent))

        async def one(peer: PeerId) -> bytes:
            try:
                return (await self._node.request(peer, self._protocol, message.body, timeout=ASK_SECONDS)).body
            except PeerError:
                return b""

        peers = [peer for peer in self._roster.trainers if peer != self._node.peer_id]
        return dict(zip(peers, await asyncio.gather(*map(one, peers)), strict=True))

    async def _answer(self, peer: PeerId, message: Message) -> Message:
        """Signs what this trainer agrees to; an empty answer is a refusal."""
        try:
            consent = _consents.decode(message.body)
        except msgspec.DecodeError as error:
            raise MalformedFrameError(f"a question of the arbiter's that cannot be read: {error}") from error
        standing, view = self._standing(), self._collective().view
        if peer not in self._roster.trainers:
            return Message(b"")
        if consent.about == "standing":
            return Message(msgspec.msgpack.encode(standing))
        if consent.about == "takeover":
            agrees = standing.role in STRANDED and standing.height <= consent.height
        elif consent.about == "view":
            agrees = view is not None and (consent.number, consent.members) == (view.number, self._wallets(view))
        else:
            pending = self._verdict.pending
            agrees = standing.role is Role.MEMBER and pending is not None and pending.members == consent.members
            agrees = agrees and (consent.about == "objection" or self._was_away())
        return Message(await asyncio.to_thread(self._sign, consent) if agrees else b"")

    def _sign(self, consent: Consent) -> bytes:
        typed = statement(self._client, self._job_id, self._verdict, consent)
        return self._client.sign_typed_data(typed)


def statement(client: ChainClient, job_id: int, known: Verdict, consent: Consent) -> dict[str, Any]:
    """What a trainer signs, as the contract checks it (EIP-712)."""
    values: dict[str, tuple[str, Any]] = {
        "jobId": ("uint256", job_id),
        "epoch": ("uint64", len(known.founders)),
        "number": ("uint64", consent.number or known.number),
        "cancelled": ("uint256", known.cancelled),
        "members": ("address[]", list(consent.members)),
    }
    if consent.about == "view":
        del values["cancelled"]
    elif consent.about in {"objection", "pardon"}:
        packed = b"".join(bytes(12) + bytes.fromhex(member[2:]) for member in values.pop("members")[1])
        values["membersHash"] = ("bytes32", keccak(packed))
    domain = {
        "name": ("string", "Hydra views"),
        "version": ("string", "1"),
        "chainId": ("uint256", client.deployment.chain_id),
        "verifyingContract": ("address", client.arbiter.address),
    }
    kind = consent.about.capitalize()
    return {
        "types": {"EIP712Domain": _fields(domain), kind: _fields(values)},
        "primaryType": kind,
        "domain": {name: value for name, (_, value) in domain.items()},
        "message": {name: value for name, (_, value) in values.items()},
    }


def _fields(values: Mapping[str, tuple[str, Any]]) -> list[dict[str, str]]:
    return [{"name": name, "type": kind} for name, (kind, _) in values.items()]
