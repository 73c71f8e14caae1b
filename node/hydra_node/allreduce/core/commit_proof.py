"""Commit proofs: a quorum's signed votes, which show a peer that did not vote that a record is committed."""

from typing import Protocol

import msgspec

from hydra_node.allreduce.core.policy import MembershipPolicy
from hydra_node.allreduce.core.record import GENESIS_VIEW, MembershipView, Record, ViewRecord
from hydra_node.allreduce.core.record import digest as record_digest
from hydra_node.allreduce.errors import InvalidCommitProofError
from hydra_node.p2p.identity import Identity, verify

_encoder = msgspec.msgpack.Encoder(order="deterministic")


DOMAIN = "hydra-collective/1"


class SigningKeys(Protocol):
    """Signs as this peer and verifies other peers' signatures."""

    def sign(self, message: bytes) -> bytes:
        """Return this peer's signature of `message`."""

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        """Return whether `peer` signed `message`; False for malformed input."""


class IdentityKeys:
    """`SigningKeys` backed by a peer's Ed25519 identity."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity

    def sign(self, message: bytes) -> bytes:
        return self._identity.sign(message, domain=DOMAIN)

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        return verify(peer, message, signature, domain=DOMAIN)


class CommitProof(msgspec.Struct, frozen=True):
    """Signatures of a quorum of a view over one record in one attempt.

    `attempt` is the attempt of the votes. A record re-proposed by a later proposer keeps its original attempt.
    """

    digest: bytes
    height: int
    view: int
    attempt: int
    votes: dict[str, bytes]


def ballot(swarm: bytes, view: int, height: int, attempt: int, digest: bytes) -> bytes:
    """Return the bytes a voter signs. Two signed ballots that differ only in `digest` prove a double vote."""
    return _encoder.encode(("hydra-vote/1", swarm, view, height, attempt, digest))


def founding_ballot(record: ViewRecord) -> bytes:
    """Return the ballot of a genesis or takeover record, which is signed in its own attempt."""
    return ballot(record.swarm, record.view, record.height, record.attempt, record_digest(record))


def check(
    proof: CommitProof, record: Record, view: MembershipView, keys: SigningKeys, policy: MembershipPolicy
) -> None:
    """Raise InvalidCommitProofError unless a majority of `view` signed `record`.

    The `policy` may make two exceptions: that all members sign the genesis, and that only the founder signs a takeover.
    """
    wanted = record_digest(record)
    if (proof.digest, proof.height, proof.view) != (wanted, record.height, record.view):
        raise InvalidCommitProofError(f"commit proof does not match the record at height {record.height}")
    voters = view.members
    needed = view.majority
    if isinstance(record, ViewRecord):
        if record.view == GENESIS_VIEW:
            if not policy.founds_by_majority:
                needed = len(voters)
        elif record.takes_over and policy.allows_takeover:
            voters = record.next.members
            needed = 1
    if record.view not in {GENESIS_VIEW, view.number}:
        raise InvalidCommitProofError(f"commit proof is for view {record.view}", expected=f"view {view.number}")
    message = ballot(record.swarm, record.view, record.height, proof.attempt, wanted)
    votes = proof.votes
    valid = sum(1 for peer in voters if peer in votes and keys.verify(peer, message, votes[peer]))
    if valid < needed:
        raise InvalidCommitProofError(
            f"only {valid} valid votes for height {record.height}", expected=f"{needed} of view {view.number}"
        )
    if valid < len(votes):  # commit proofs are stored and posted as they are
        raise InvalidCommitProofError(f"the commit proof for height {record.height} is padded with invalid votes")
