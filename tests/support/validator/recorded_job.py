"""A job whose events a test writes by hand, so that accusations and rounds can be judged without a chain."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock

from hydra_node.allreduce.core import record
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.structs import Certificate, Launch, Result, TrainingTerms
from hydra_node.chain.enums import Review
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state import TrainState
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs.job_files import TrainingJob, swarm_id
from hydra_node.protocol.jobs.registration import sign_binding
from hydra_node.protocol.jobs.segments import SignedStep, encode_segment
from hydra_node.runner import accusations
from hydra_validator.audit import settlement
from hydra_validator.audit.job_resources import JobResources
from hydra_validator.audit.rounds import TrainingRound
from hydra_validator.audit.settlement import VoteReports, VoterReport
from hydra_validator.committee.judge import VoteInputs
from hydra_validator.committee.scheduler import SandboxScheduler
from tests.support.events import FakeHistory
from tests.support.ipfs.server import serving
from tests.support.training.programs import publish, spec_of
from tests.support.validator.scripted_swarm import DATA, MEMBERS, PEERS, Step, Swarm, program, wallet_of

JOB_ID, RATE, QUORUM = 7, 10, 12
CHAIN_ID, REGISTRY = 1337, "0x" + "11" * 20


class RecordedJob:
    """The job `program()`, as seen by a validator whose `resources` has all files in `ipfs`, and no peers."""

    def __init__(self, folder: Path, ipfs: IpfsClient, store: BlockStore) -> None:
        self.ipfs = ipfs
        self.history = FakeHistory()
        self.client = MagicMock(history=self.history)
        self.client.deployment.configure_mock(chain_id=CHAIN_ID, fingerprint="deployment")
        self.client.training.address = REGISTRY
        self.client.rpc.chain_id = CHAIN_ID
        self.client.rpc.w3.eth.get_block.return_value = {"hash": bytes(32)}
        services = MagicMock(scheduler=SandboxScheduler(), device="cpu")
        services.watch.configure_mock(client=self.client, find=self.history.find, now=0)
        services.watch.seed_after = AsyncMock(side_effect=lambda event: event.block_hash)
        services.host.configure_mock(ipfs=ipfs, directory=folder, store=store, fetch=AsyncMock())
        published = publish(ipfs, program(dataset=_write_samples(ipfs)))
        self.job = TrainingJob(
            JOB_ID, spec_of(published), published, TrainingTerms(RATE, 1000, 8, 2, seats=64), DATA, DATA.first(0)
        )
        self.model = FlatModel.of(self.job.program)
        self.resources = JobResources(services, JOB_ID, self.job.spec, self.job.terms, window=60)
        self.launch = self.step = 0

    def new_resources(self) -> JobResources:
        """Return the validator's resources after a restart, which has forgotten every judgment."""
        return JobResources(self.resources.services, JOB_ID, self.job.spec, self.job.terms, window=60)

    def join(self, key: Identity) -> None:
        wallet = wallet_of(key.peer_id)
        signature = sign_binding(key, CHAIN_ID, REGISTRY, wallet)
        self.history.emit(events.PeerBound, wallet=wallet, peer_key=key.public_key, signature=signature)
        self._emit(events.TrainerJoined, trainer=wallet, peer_key=key.public_key)
        trainers = [each.trainer for each in self.history.find(events.TrainerJoined)]
        self._emit(events.Seated, trainers=trainers, taken=[True] * len(trainers), link=bytes(32))

    def restart(self, state: TrainState | None = None) -> Swarm:
        """Begin a launch of ANN, BEN and EVE, and return its swarm."""
        self.launch += 1
        launch = Launch([wallet_of(peer) for peer in PEERS], [], self.step)
        self._emit(events.Restarted, number=self.launch, step=self.step, launch=launch, link=b"")
        return self.swarm(self.launch, state=state)

    def swarm(self, launch: int, job_id: int = JOB_ID, keys: Sequence[Identity] = MEMBERS, **options: Any) -> Swarm:
        return Swarm(self.job.program, DATA, keys, swarm=swarm_id(self.client, job_id, launch), **options)

    def certify(self, swarm: Swarm, steps: Sequence[Step], cid: str = "") -> None:
        """Certify a swarm's latest steps, and keep its state. A `cid` replaces that of their segment."""
        self.step = swarm.state.step
        cid = cid or self.add(encode_segment([step.signed for step in steps]))
        certificate = Certificate(self.step, record.digest(steps[-1].record), swarm.state.digest(), cid)
        self._emit(events.Certified, launch=self.launch, certificate=certificate, signers=1, link=b"")
        self.resources.journal.add_state(swarm.state)

    def add(self, data: bytes) -> str:
        return str(self.ipfs.add(data))

    def accuse(self, step: SignedStep, state: TrainState, *contributors: str) -> events.Accused:
        charge = accusations.AccusedPart(step, frozenset(contributors))
        return self.accuse_file(accusations.publish_evidence(self.ipfs, charge, state, "accuser"))

    def accuse_file(self, cid: str, accuser: str = "accuser") -> events.Accused:
        number = len(self.history.find(events.Accused))
        return self._emit(events.Accused, number=number, accuser=wallet_of(accuser), bond=250, cid=cid)

    def judge(self, accused: events.Accused) -> accusations.Judgment:
        return accusations.judge(
            self.ipfs, self.job, self.model, accusations.AccusationContext.of(self.client, accused)
        )

    async def open_round(self, *, closing: bool = True) -> TrainingRound:
        number = len(self.history.find(events.RoundOpened)) + 1
        return await TrainingRound.load(
            self.resources, self._emit(events.RoundOpened, round=number, closing=closing, opener="")
        )

    async def result(self, round_: TrainingRound, vote: VoteInputs | None = None) -> Result:
        """Compute a round's result, and store its document. By default, nobody has reported anything missing."""
        reports = VoteReports(vote or vote_of(round_))
        inputs = await round_.inputs(reports, trusting=reports)
        result, block = settlement.settle(inputs, settlement.rewards(inputs))
        self.ipfs.put_block(Cid.parse(result.evidence_cid), block)
        return result

    async def settle(self, *, closing: bool = True) -> Result:
        """Open a round and make its result final."""
        round_ = await self.open_round(closing=closing)
        result = await self.result(round_)
        self._emit(events.RoundSettled, round=round_.opened.round, vote_id=1, result=result, review=Review(0))
        return result

    def _emit[E: ContractEvent](self, kind: type[E], /, **values: Any) -> E:
        return self.history.emit(kind, job_id=JOB_ID, **values)


def _write_samples(ipfs: IpfsClient) -> str:
    columns = [Column("X", "array", shape=(6,), dtype="float32"), Column("y", "category", "label", names=tuple("abc"))]
    rows = ({"X": values, "y": int(label)} for values, label in zip(DATA.tensors["X"], DATA.tensors["y"], strict=True))
    return str(sharded.write(ipfs, columns, rows, license_name="CC0-1.0"))


def vote_of(round_: TrainingRound, *reports: tuple[int, VoterReport], by_jury: bool = False) -> VoteInputs:
    """Return a vote in which voters of some weights have reported their holdings."""
    return VoteInputs(round_.opened, 1, QUORUM, tuple((weight, held.encode()) for weight, held in reports), by_jury)


@contextlib.contextmanager
def recorded_job(folder: Path) -> Iterator[RecordedJob]:
    """Yield a job that ANN, BEN and EVE have joined."""
    store = BlockStore(folder / "store")
    with serving(store) as server, IpfsClient(server.api) as ipfs:
        job = RecordedJob(folder, ipfs, store)
        for key in MEMBERS:
            job.join(key)
        with contextlib.closing(job.resources):
            yield job
