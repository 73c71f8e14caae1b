"""Admission control: a trainer needs a mutual on-chain binding of peer key and wallet, and must not be banned."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from hydra_node.chain.bindings import events
from hydra_node.chain.events.base import Event, JobEvent
from hydra_node.p2p.identity import Identity, PeerId, peer_id_of, verify

_DOMAIN = "peer-binding"


def binding_message(chain_id: int, registry: str, wallet: str) -> bytes:
    """Return the message that a peer key signs to bind itself to a wallet in one deployment."""
    return f"hydra-peer:{chain_id}:{registry.lower()}:{wallet.lower()}".encode()


def sign_binding(identity: Identity, chain_id: int, registry: str, wallet: str) -> bytes:
    """Sign the peer's half of a binding; the wallet's half is the transaction that carries it."""
    return identity.sign(binding_message(chain_id, registry, wallet), domain=_DOMAIN)


def verify_binding(peer_key: bytes, signature: bytes, chain_id: int, registry: str, wallet: str) -> bool:
    """Return whether `peer_key` (raw Ed25519, 32 bytes) signed a binding to `wallet`."""
    message = binding_message(chain_id, registry, wallet)
    return len(peer_key) == 32 and verify(peer_id_of(peer_key), message, signature, domain=_DOMAIN)


def bound_peers(bindings: Iterable[events.PeerBound], chain_id: int, registry: str) -> dict[str, PeerId]:
    """Return each wallet's latest validly bound peer, given the events in chain order."""
    return {
        event.wallet: peer_id_of(event.peer_key)
        for event in bindings
        if verify_binding(event.peer_key, event.signature, chain_id, registry, event.wallet)
    }


@dataclass(frozen=True, slots=True)
class Roster:
    """A job's trainers and banned trainers, each mapping peer IDs to payout wallets.

    `inactive` holds the wallets among `trainers` that have left or that a pending result accuses. Their past work
    counts, but they get no more.
    """

    trainers: dict[PeerId, str]
    banned: dict[PeerId, str]
    inactive: frozenset[str] = frozenset()

    def active(self, ejected: Collection[str] = ()) -> dict[PeerId, str]:
        """Return the trainers that may work, given the wallets that the latest settlement `ejected`."""
        excluded = {wallet.lower() for wallet in (*self.inactive, *ejected)}
        return {peer: wallet for peer, wallet in self.trainers.items() if wallet.lower() not in excluded}


def roster(history: Iterable[Event], job_id: int, chain_id: int, registry: str) -> Roster:
    """Build a job's roster from events in chain order.

    The contract cannot verify Ed25519 signatures, so anyone can claim any key. A trainer is admitted only if its
    wallet has a valid binding to the key it joined with.
    """
    bound: set[tuple[str, bytes]] = set()
    joined: dict[PeerId, str] = {}
    banned: set[str] = set()
    left: set[str] = set()
    accused: Collection[int] = ()
    began = False
    for event in history:
        if isinstance(event, JobEvent) and event.job_id != job_id:
            continue
        match event:
            case events.PeerBound() if verify_binding(
                event.peer_key, event.signature, chain_id, registry, event.wallet
            ):
                bound.add((event.wallet, event.peer_key))
            case events.TrainerJoined() if (event.trainer, event.peer_key) in bound:
                joined.setdefault(peer_id_of(event.peer_key), event.trainer)
            case events.ViewRecorded():
                began = True
            case events.TrainerLeft() if began:
                left.add(event.trainer)
            case events.TrainerLeft():  # the wallet may join again, with any key
                joined = {peer: wallet for peer, wallet in joined.items() if wallet != event.trainer}
            case events.TrainerBanned():
                banned.add(event.trainer)
            case events.ResultProposed():
                accused = event.result.penalties
            case events.RoundSettled() | events.RoundFailed():
                accused = ()
    return Roster(
        {peer: wallet for peer, wallet in joined.items() if wallet not in banned},
        {peer: wallet for peer, wallet in joined.items() if wallet in banned},
        frozenset(wallet for wallet in joined.values() if wallet in left or int(wallet, 16) in accused),
    )
