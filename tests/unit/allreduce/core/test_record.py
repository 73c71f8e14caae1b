"""Validation of records, commit proofs and log entries."""

import msgspec
import numpy as np
import pytest

from hydra_node.allreduce.core import commit_proof
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.commit_proof import CommitProof, IdentityKeys
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.policy import TRUSTED_PEERS
from hydra_node.allreduce.core.record import MembershipView, Record, StepRecord, ViewRecord
from hydra_node.allreduce.errors import InvalidCommitProofError, InvalidRecordError
from hydra_node.allreduce.tensor.vectors import raw, vector_digest
from hydra_node.p2p.identity import Identity
from tests.support.allreduce.records import bare_record

SWARM = b"swarm"
IDENTITIES = {identity.peer_id: identity for identity in (Identity.generate() for _ in range(4))}
NAMES = tuple(sorted(IDENTITIES))
KEYS = IdentityKeys(next(iter(IDENTITIES.values())))


def prove(record: Record, voters: tuple[str, ...], attempt: int = 0) -> CommitProof:
    digest = records.digest(record)
    message = commit_proof.ballot(SWARM, record.view, record.height, attempt, digest)
    votes = {peer: IdentityKeys(IDENTITIES[peer]).sign(message) for peer in voters}
    return CommitProof(digest, record.height, record.view, attempt, votes)


def first(members: tuple[str, ...] = NAMES[:3]) -> Entry:
    record = records.genesis(SWARM, members, (1,) * len(members), 0)
    return Entry(record, prove(record, members))


def new_log() -> Log:
    return Log(SWARM, KEYS, 10**6, first(), TRUSTED_PEERS)


def step(log: Log, **changes: object) -> tuple[StepRecord, memoryview]:
    result = np.arange(5, dtype="<f4")
    record = bare_record(
        swarm=SWARM,
        height=log.height,
        view=log.view.number,
        step=log.step,
        members=log.view.members,
        incarnations=log.view.incarnations,
        size=5,
        owners=log.view.members,
        previous_digest=log.last_digest,
        result_digest=vector_digest(result),
    )
    return msgspec.structs.replace(record, **changes), raw(result)


def grow(log: Log) -> Entry:
    record, result = step(log)
    entry = Entry(record, prove(record, log.view.members[: log.view.majority]), result)
    log.append(entry)
    return entry


def test_record_encoding_round_trips() -> None:
    record, _ = step(new_log())
    assert msgspec.msgpack.decode(records.encode(record), type=records.StepRecord) == record


def test_commit_proof_requires_a_quorum() -> None:
    log = new_log()
    record, result = step(log)
    with pytest.raises(InvalidCommitProofError):
        log.append(Entry(record, prove(record, NAMES[:1]), result))
    log.append(Entry(record, prove(record, NAMES[:2]), result))
    assert log.step == 1


def test_votes_of_non_members_are_ignored() -> None:
    log = new_log()
    record, result = step(log)
    with pytest.raises(InvalidCommitProofError):
        log.append(Entry(record, prove(record, (NAMES[0], NAMES[3])), result))


def test_votes_from_different_attempts_do_not_combine() -> None:
    log = new_log()
    record, result = step(log)
    mixed = prove(record, NAMES[:1], 0).votes | prove(record, NAMES[1:2], 3).votes
    with pytest.raises(InvalidCommitProofError):
        log.append(Entry(record, msgspec.structs.replace(prove(record, ()), votes=mixed), result))


def test_genesis_requires_all_signatures() -> None:
    record = first().record
    with pytest.raises(InvalidCommitProofError):
        Log(SWARM, KEYS, 10**6, Entry(record, prove(record, NAMES[:2])), TRUSTED_PEERS)


def test_genesis_with_forged_signatures_is_rejected() -> None:
    record, proof = first().record, first().commit_proof
    for forged in (dict.fromkeys(proof.votes, bytes(64)), {**proof.votes, NAMES[2]: proof.votes[NAMES[1]]}):
        entry = Entry(record, msgspec.structs.replace(proof, votes=forged))
        with pytest.raises(InvalidCommitProofError):
            Log(SWARM, KEYS, 10**6, entry, TRUSTED_PEERS)
        with pytest.raises(InvalidCommitProofError):
            Log.from_proof(SWARM, KEYS, 10**6, [entry], TRUSTED_PEERS)


@pytest.mark.parametrize(
    "view",
    [
        MembershipView(1, (), ()),
        MembershipView(1, (NAMES[0], NAMES[0]), (1, 1)),
        MembershipView(1, NAMES[:2], (1,)),
        MembershipView(2, NAMES, (1,) * 4),
    ],
)
def test_malformed_genesis_is_rejected(view: MembershipView) -> None:
    record = msgspec.structs.replace(first().record, next=view)
    with pytest.raises(InvalidRecordError):
        Log(SWARM, KEYS, 10**6, Entry(record, prove(record, tuple(set(view.members)))), TRUSTED_PEERS)


def test_malformed_view_change_is_rejected() -> None:
    log = new_log()
    for view in (
        MembershipView(2, (), ()),
        MembershipView(2, NAMES[:2], (1,)),
        MembershipView(2, (NAMES[0],) * 2, (1, 1)),
    ):
        change = ViewRecord(
            swarm=SWARM, height=1, view=1, attempt=0, step=0, next=view, removed={}, previous_digest=log.last_digest
        )
        with pytest.raises(InvalidRecordError):
            log.append(Entry(change, prove(change, NAMES[:3])))


@pytest.mark.parametrize(
    "wrong", [{"previous_digest": b"x" * 32}, {"step": 4}, {"height": 7}, {"view": 2}, {"members": NAMES}]
)
def test_record_that_does_not_extend_the_log_is_rejected(wrong: dict[str, object]) -> None:
    log = new_log()
    record, result = step(log, **wrong)
    with pytest.raises(InvalidRecordError):
        log.append(Entry(record, prove(record, NAMES[:3]), result))


def test_result_digest_mismatch_is_rejected() -> None:
    log = new_log()
    record, result = step(log)
    with pytest.raises(InvalidRecordError):
        log.append(Entry(record, prove(record, NAMES[:3]), memoryview(bytes(result[:-4]) + bytes(4))))


def test_proof_rebuilds_the_log_at_a_commit_point() -> None:
    log = new_log()
    grow(log)
    view = MembershipView(2, NAMES, (1, 1, 1, 1))
    change = ViewRecord(
        swarm=SWARM,
        height=log.height,
        view=1,
        attempt=0,
        step=1,
        next=view,
        removed={},
        previous_digest=log.last_digest,
    )
    log.append(Entry(change, prove(change, NAMES[:2])))
    record, result = step(log)
    log.append(Entry(record, prove(record, NAMES[:3]), result))
    commit_point = log.commit_point(2)
    assert commit_point is not None
    proof = log.proof(commit_point)
    other = Log.from_proof(SWARM, KEYS, 10**6, proof, TRUSTED_PEERS)
    assert (other.height, other.last_digest, other.step, other.view) == (log.height, log.last_digest, log.step, view)
    entry = grow(log)
    other.append(entry)
    with pytest.raises(InvalidRecordError):
        Log.from_proof(SWARM, KEYS, 10**6, [proof[0], proof[2]], TRUSTED_PEERS)


def test_history_is_bounded_and_reports_compaction() -> None:
    log = Log(SWARM, KEYS, 100, first(), TRUSTED_PEERS)
    for _ in range(20):
        grow(log)
    assert log.since(1, 10**6) is None
    assert [entry.record.height for entry in log.since(log.height - 2, 10**6) or ()] == [19, 20]


@pytest.mark.parametrize(("state", "valid"), [(b"same", True), (b"", False), (b"other", False)])
def test_contributions_are_signed_by_their_senders_for_one_state(state: bytes, valid: bool) -> None:
    peer = NAMES[0]
    message = records.commitment_message(SWARM, 0, peer, 1, ((0, 4),), 4, b"d" * 32, state)
    signature = IdentityKeys(IDENTITIES[peer]).sign(message)
    record, _ = step(
        new_log(),
        ranges={peer: ((0, 4),)},
        contributors=(peer,),
        samples=(4,),
        clip_factors=(1.0,),
        norms=(0.0,),
        contribution_digests=(b"d" * 32,),
        contribution_signatures=(signature,),
        attachments=(b"",),
        state_digest=b"same",
    )
    verify = IdentityKeys(IDENTITIES[peer]).verify
    assert records.find_valid_signers(record, verify) == ({peer} if valid else set())
    assert records.find_valid_signers(record, verify, allow_unknown_state=True) == (
        set() if state == b"other" else {peer}
    )


def test_a_remembered_signature_is_valid_only_for_its_signer_and_message() -> None:
    signer, other = NAMES[:2]
    keys = IdentityKeys(IDENTITIES[signer])
    signature = keys.sign(b"vote")
    for _ in range(2):
        assert keys.verify(signer, b"vote", signature)
        assert not keys.verify(other, b"vote", signature)
        assert not keys.verify(signer, b"veto", signature)
        assert not keys.verify(signer, b"vote", bytes(64))
