"""Votes, and the proof that a majority gave them."""

import msgspec

from hydra_node.collective.errors import InvalidCertificateError
from hydra_node.collective.protocol.keys import Keys
from hydra_node.collective.protocol.record import GENESIS_VIEW, Record, View, ViewRecord
from hydra_node.collective.protocol.record import digest as record_digest

_encoder = msgspec.msgpack.Encoder(order="deterministic")


class Certificate(msgspec.Struct, frozen=True):
    """Signatures of a majority of a view over one record in one attempt.

    `attempt` is the one in which they voted; a value that a new proposer took over keeps the attempt in which it
    was decided in its record.
    """

    digest: bytes
    height: int
    view: int
    attempt: int
    votes: dict[str, bytes]


_decoder = msgspec.msgpack.Decoder(Certificate)


def ballot(swarm: bytes, view: int, height: int, attempt: int, digest: bytes) -> bytes:
    """What a voter signs; two with the same first four fields and other digests prove a double vote."""
    return _encoder.encode(("hydra-vote/1", swarm, view, height, attempt, digest))


def of_takeover(record: ViewRecord, founder: str, keys: Keys) -> Certificate:
    """What proves the entry by which `founder` goes on, whose keys these are."""
    digest = record_digest(record)
    signature = keys.sign(ballot(record.swarm, record.view, record.height, record.attempt, digest))
    return Certificate(digest, record.height, record.view, record.attempt, {founder: signature})


def encode(certificate: Certificate) -> bytes:
    """The certificate as msgpack with sorted keys."""
    return _encoder.encode(certificate)


def decode(raw: bytes) -> Certificate:
    """Reads a certificate; raises InvalidCertificateError."""
    try:
        return _decoder.decode(raw)
    except msgspec.DecodeError as error:
        raise InvalidCertificateError(f"a certificate cannot be read: {error}") from error


def check(certificate: Certificate, record: Record, view: View, keys: Keys, *, by_chain: bool = True) -> None:
    """Raises InvalidCertificateError unless a majority of `view` signed `record`: all of them, for the first entry of a log.

    So they do for a takeover, if there is no chain (`reunion`). Where there is one its founder alone signs, and
    `log.Log` checks that the chain knows of it.
    """
    wanted = record_digest(record)
    if (certificate.digest, certificate.height, certificate.view) != (wanted, record.height, record.view):
        raise InvalidCertificateError(f"a certificate of another record than that of height {record.height}")
    voters, needed = view.members, view.majority
    if isinstance(record, ViewRecord):
        if record.view == GENESIS_VIEW:
            needed = len(voters)
        elif record.takes_over:
            voters, needed = (record.next.members, 1) if by_chain else (voters, len(voters))
    if record.view not in {GENESIS_VIEW, view.number}:
        raise InvalidCertificateError(f"a certificate of view {record.view}", expected=f"view {view.number}")
    message = ballot(record.swarm, record.view, record.height, certificate.attempt, wanted)
    valid = sum(
        peer in voters and keys.verify(peer, message, signature)
        for peer, signature in list(certificate.votes.items())[: len(voters)]
    )
    if valid < needed:
        raise InvalidCertificateError(
            f"only {valid} valid votes for height {record.height}", expected=f"{needed} of view {view.number}"
        )
