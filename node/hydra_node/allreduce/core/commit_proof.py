"""Signing keys and commit proofs.

A proof holds a majority's signed votes, and shows anybody that a record is committed.
"""

from collections import deque
from typing import Protocol

import msgspec

from hydra_node.allreduce.core.policy import MembershipPolicy
from hydra_node.allreduce.core.record import GENESIS_VIEW, MembershipView, Record, ViewRecord
from hydra_node.allreduce.core.record import digest as record_digest
from hydra_node.allreduce.errors import InvalidCommitProofError
from hydra_node.p2p.identity import Identity, verify

_encoder = msgspec.msgpack.Encoder(order="deterministic")


DOMAIN = "hydra-collective/1"
"""The label under which all signatures of the all-reduce are made, so that none is valid in another protocol."""
_REMEMBERED_SIGNATURES = 256


class SigningKeys(Protocol):
    """The signature scheme of the all-reduce: it signs as this peer, and verifies other peers' signatures."""

    def sign(self, message: bytes) -> bytes:
        """Return this peer's signature of `message`."""

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        """Return whether `peer` signed `message`; False for malformed input."""


class IdentityKeys:
    """Signs and verifies the all-reduce's messages with the Ed25519 keys behind the peer IDs. See `SigningKeys`."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        # A step checks each signature two or three times: on arrival, and again in the record that it votes for.
        self._valid: deque[tuple[str, bytes, bytes]] = deque(maxlen=_REMEMBERED_SIGNATURES)

    def sign(self, message: bytes) -> bytes:
        """Return this peer's Ed25519 signature of `message`, which is valid only for the all-reduce."""
        signature = self._identity.sign(message, domain=DOMAIN)
        self._valid.append((self._identity.peer_id, message, signature))
        return signature

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        """Return whether the peer with the ID `peer` has signed `message` for the all-reduce."""
        if (peer, message, signature) in self._valid:
            return True
        is_valid = verify(peer, message, signature, domain=DOMAIN)
        if is_valid:
            self._valid.append((peer, message, signature))
        return is_valid


class CommitProof(msgspec.Struct, frozen=True):
    """The signed votes of a majority of a swarm's members, which prove that a log record is committed.

    Attributes:
        digest: The record's digest.
        height: The record's index in the log.
        view: The number of the membership list whose members voted.
        attempt: The Paxos ballot of the votes. A record that was proposed again names its original, earlier one.
        votes: Each voter's signature of the `ballot`, by peer ID.
    """

    digest: bytes
    height: int
    view: int
    attempt: int
    votes: dict[str, bytes]


def ballot(swarm: bytes, view: int, height: int, attempt: int, digest: bytes) -> bytes:
    """Return the bytes that a member signs to vote for the log record with `digest`.

    Two signed ballots that differ only in `digest` prove a double vote.
    """
    return _encoder.encode(("hydra-vote/1", swarm, view, height, attempt, digest))


def founding_ballot(record: ViewRecord) -> bytes:
    """Return the bytes to sign for a record that founds a swarm, or restarts it after it has lost its majority.

    They are the bytes of an ordinary vote (see `ballot`), with `record.attempt` as the Paxos ballot number.
    """
    return ballot(record.swarm, record.view, record.height, record.attempt, record_digest(record))


def check(
    proof: CommitProof, record: Record, view: MembershipView, keys: SigningKeys, policy: MembershipPolicy
) -> None:
    """Raise InvalidCommitProofError unless `proof` shows that a majority of the members in `view` voted for `record`.

    The `policy` may make two exceptions: all members must sign the log's first record, and one member alone may sign
    the record with which it restarts a swarm that has lost its majority.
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
    # Counting over the voters, and not over the votes, ignores the signatures of peers outside the view.
    valid = sum(1 for peer in voters if peer in votes and keys.verify(peer, message, votes[peer]))
    if valid < needed:
        raise InvalidCommitProofError(
            f"only {valid} valid votes for height {record.height}", expected=f"{needed} of view {view.number}"
        )
    if valid < len(votes):  # commit proofs are stored and posted as they are
        raise InvalidCommitProofError(f"the commit proof for height {record.height} is padded with invalid votes")
