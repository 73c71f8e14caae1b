"""The part of `TrainingRegistry` that moves the head, with the invariants that every move must preserve."""

import hashlib
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, NoReturn

from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.log import Entry
from hydra_node.chain.bindings.structs import Certificate, Launch
from hydra_node.protocol.jobs.certified_head import Certification, CertifiedHead, Restart
from tests.simulators.jobs.arithmetic import INITIAL_STATE, State, is_signed_for, replay, step_record
from tests.simulators.jobs.schedule import JobSchedule

Move = Certificate | Launch


class Accusation(NamedTuple):
    """A step that someone calls false, with the state from which it began."""

    state: State
    entry: Entry


def swarm_id(launch: int) -> bytes:
    return f"launch {launch}".encode()


class SimulatedChain:
    """One job on chain.

    Attributes:
        certified: The digest of each certified record.
        false_steps: How many of them a replay refutes.
    """

    def __init__(self, schedule: JobSchedule, fail: Callable[[str], NoReturn]) -> None:
        self.head = CertifiedHead()
        self.accusations: list[Accusation] = []
        self.certified: set[bytes] = set()
        self.false_steps = 0
        self.quorum = 2 * len(schedule.validators) // 3 + 1
        self._schedule = schedule
        self._fail = fail
        self._state = INITIAL_STATE
        self._segments: dict[str, Sequence[Entry]] = {}

    def store_segment(self, steps: Sequence[Entry]) -> str:
        """Return the name of the file that holds `steps`."""
        cid = hashlib.sha256(b"".join(entry.commit_proof.digest for entry in steps)).hexdigest()
        self._segments[cid] = steps
        return cid

    def move(self, link: bytes, move: Move, signers: Collection[str]) -> None:
        """Make a move if a quorum has signed it as the successor of the latest one."""
        head = self.head
        if link != head.link or len(signers) < self.quorum:
            return
        following = hashlib.sha256(link + repr(move).encode()).digest()
        if isinstance(move, Certificate):
            self._check_certificate(move)
            certification = Certification(head.launch, head.step, move, len(signers))
            self.head = CertifiedHead(head.restarts, (*head.certifications, certification), following)
        else:
            if honest := self._schedule.honest_trainers.intersection(move.expelled):
                self._fail(f"the committee expelled {sorted(honest)}")
            self.head = CertifiedHead((*head.restarts, Restart(head.step, move)), head.certifications, following)

    def _check_certificate(self, certificate: Certificate) -> None:
        """Check that the certified log stays one chain of true states, and at a rate of 1 of true steps."""
        digest = b""
        for entry in self._segments.get(certificate.segment_cid, ()):
            record = step_record(entry)
            if record.swarm != swarm_id(self.head.launch) or not is_signed_for(self._state, entry):
                self._fail(f"the certified step {record.step} does not follow from the one before it")
            if replay(self._state, entry):
                self.false_steps += 1
                if self._schedule.audit_rate == 1:
                    self._fail(f"the false step {record.step} was certified at a rate of 1")
            self._state, digest = self._state.after(entry.result), records.digest(record)
            self.certified.add(digest)
        if (certificate.step, certificate.record, certificate.state) != (self._state.step, digest, self._state.digest):
            self._fail(f"the certificate for {certificate.step} steps does not match its segment")
