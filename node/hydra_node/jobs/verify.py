"""Check a paid training job by recomputing it: `hydra-node job verify`. Start at `JobVerification.run`.

Training is reproducible to the last bit, so anybody can *replay* the steps that validators have signed (*certified*),
on one machine or a Ray cluster. A step whose result differs is *false*. The verifier can then *accuse* it on chain,
which takes a deposit called the bond, and costs the trainers who signed the step their stake.
"""

import asyncio
import logging
import signal
import time
from collections.abc import Callable
from contextlib import chdir
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import joblib

from hydra_node.chain.bindings.events import Accused
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.compute.engine.model import check_first_gradient
from hydra_node.compute.engine.state import TrainState
from hydra_node.datasets.sharded import open_dataset
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Busy, Listener, Notice, Topic
from hydra_node.funds.account import require_tokens
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.networks.own_host import readable_collections
from hydra_node.p2p.host import Host
from hydra_node.protocol import settlements
from hydra_node.protocol.access import require_reader
from hydra_node.protocol.jobs import registration
from hydra_node.protocol.jobs.accusation_outcome import AccusationOutcome, outcome_of
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.job_files import load_spec
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, InvalidStepError
from hydra_node.protocol.settlements import SettlementDocument
from hydra_node.runner import accusations, verification
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.runner.verification import CertifiedJob, FalseCertifiedStep, StartWorker, StretchReplay
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import report_if_canceled
from hydra_node.session.session import Session
from hydra_node.storage.erasure import is_complete, stored_lineage
from hydra_node.storage.withdrawals import find_withdrawn
from hydra_node.system import terminal
from hydra_node.system.extras import how_to_install

PROGRESS_SECONDS = 5.0


@dataclass
class _ProgressLines:
    """Reports every few seconds how many of `stop` steps are `done`."""

    listener: Listener
    done: int
    stop: int
    next_line_at: float = 0.0

    def add(self, steps: int) -> None:
        self.done += steps
        if time.monotonic() >= self.next_line_at:
            self.next_line_at = time.monotonic() + PROGRESS_SECONDS
            self.listener(Notice(f"replayed {self.done:,} of {self.stop:,} steps", Topic.REPLAYING))


@dataclass(frozen=True)
class JobVerification:
    """One run of `hydra-node job verify`, which recomputes a job's steps and compares them with the signed ones.

    Attributes:
        node: Stores the job's inputs and the progress.
        client: Reads the chain. It needs a wallet only if `may_accuse` is set.
        number: The job's ID.
        report: Receives the progress and the verdict.
        kept: The job's checkpoints on this machine. They are only read, and let parts of the job be replayed in
            parallel.
        threads: The CPU threads that compute on this machine.
        leave_cluster: Disconnects from the Ray cluster that replays instead of this machine. None without one.
        may_accuse: Whether the user has agreed to pay a deposit for reporting a false step on chain.
    """

    node: WalletNode
    client: ChainClient
    number: int
    report: Listener
    kept: KeptCheckpoints
    threads: int = 1
    leave_cluster: Callable[[], None] | None = None
    may_accuse: bool = False

    async def run(self) -> bool:
        """Recompute every signed step, and return whether all match and lead to the published model.

        This stops at the first false step. Progress is saved, so another run resumes.
        """
        # Validators can fetch evidence only from a running node.
        peer = self.node.shared(self.client) if self.may_accuse else self.node.guest(self.client)
        async with peer as host:
            await require_reader(host, self.client, self.number)
            with settlements.explain_missing_result(self.client.history, self.number, f"part of job {self.number}"):
                try:
                    with JobSandbox() as sandbox:
                        is_true = await self._verify(host, sandbox)
                except (InvalidStepError, InvalidEvidenceError) as error:
                    self._blame_committee(error.what)
                    is_true = False
            await asyncio.to_thread(tags.discard, host.store, lambda name: name.startswith(f"verify/{self.number}/"))
        return is_true

    async def _verify(self, host: Host, sandbox: JobSandbox) -> bool:
        self.report(Busy("waiting for the job's model and data"))
        await asyncio.to_thread(self._require_samples, host)
        load = partial(CertifiedJob.load, self.client, host.ipfs, self.number, sandbox, self.threads)
        certified = await asyncio.to_thread(load)
        result = await asyncio.to_thread(self._latest_result, host)
        stop = self._step_count(certified, result)
        spec = certified.spec
        # A faulty machine would find true steps false, and lose its bond.
        await asyncio.to_thread(check_first_gradient, certified.model, certified.samples, spec.first_gradient)

        saved = KeptCheckpoints(self.node.folder / "verify" / f"job-{self.number}-{spec.digest().hex()[:16]}")
        start = await self._start(certified, saved, stop)
        planned = await asyncio.to_thread(verification.plan_stretches, certified, start, stop, self.kept)
        with report_if_canceled(
            self.report, Notice("the same command resumes the verification", Topic.INTERRUPTED, job=self.number)
        ):
            workers = await self._ray_workers(certified, sandbox, len(planned)) if self.leave_cluster else []
            lines = _ProgressLines(self.report, start.step, stop)
            replay = StretchReplay(certified, planned, saved, lines.add)
            state, false_step = await replay.run(workers)
        if self.leave_cluster is not None:
            # Ray ends a process whose cluster has gone, and an accuser that stops serving its evidence loses the bond.
            await asyncio.to_thread(self.leave_cluster)

        if false_step is not None:
            sandbox.close()  # an accusation may take hours
            checkpoint = await asyncio.to_thread(certified.latest_state, self.kept, state.step)
            await self._handle_false_step(host, false_step, state, checkpoint.step if checkpoint else None)
            return False

        if result.model:
            await asyncio.to_thread(verification.check_model, certified, result.model, state)
        self._report_success(state, result.model or None)
        return True

    def _require_samples(self, host: Host) -> None:
        """Raise HydraError if a host has erased the samples of the ended job, since they held a withdrawn item."""
        history = self.client.history
        if self.client.rpc.host_key is None or not lifecycle.job_state(history, self.number).ended_at:
            return
        spec, _ = load_spec(self.client, host.ipfs, self.number, tag=f"verify/{self.number}")
        samples, source = Cid.parse(spec.dataset), spec.provenance.dataset
        steps = certified_head_of(history, self.number).step
        if not steps or is_complete(host.store, samples):
            return
        # The samples of an earlier release have no lineage of their own.
        lineage = (source and stored_lineage(host.store, Cid.parse(source))) or open_dataset(host.ipfs, samples).lineage
        if find_withdrawn(self.client, lineage, lambda _notice: None, readable_collections(self.node.session)):
            raise HydraError(
                f"steps 0 to {steps - 1:,} of job {self.number} can no longer be replayed, because a contributor has "
                "withdrawn an item, and the job's samples were erased after its audit",
                remedy=f"for what the validator has replayed, see: hydra-node job show {self.number}",
            )

    def _latest_result(self, host: Host) -> SettlementDocument:
        rounds = settlements.settled_rounds(self.client.history, self.number)
        return settlements.read(host.ipfs, rounds[-1]) if rounds else SettlementDocument([])

    def _step_count(self, certified: CertifiedJob, result: SettlementDocument) -> int:
        """Return where to stop. A closing round may leave certified steps out of the model, and so does this."""
        if result.steps > certified.head.step:
            raise InvalidEvidenceError(f"the result pays for {result.steps:,} steps, more than are certified")
        last = result.steps if result.model else certified.head.step
        if last == 0:
            raise HydraError(
                f"job {self.number} has no certified step", remedy=f"see: hydra-node job show {self.number}"
            )
        return last

    async def _start(self, certified: CertifiedJob, saved: KeptCheckpoints, stop: int) -> TrainState:
        """Return the latest state that an earlier run has reached from the initial weights, or else those weights."""
        state = await asyncio.to_thread(certified.latest_state, saved, stop)
        source, origin = "saved", "the state that an earlier run saved"
        if state is None:
            state = await asyncio.to_thread(TrainState.initial, certified.model.program)
            source, origin = "initial", "the initial weights"
        self._tell(Topic.VERIFYING, f"starting at step {state.step:,} from {origin}", source=source)
        return state

    async def _ray_workers(self, certified: CertifiedJob, sandbox: JobSandbox, stretch_count: int) -> list[StartWorker]:
        """Send the job's inputs to the cluster, and return as many workers as it can run and the job can use."""
        from hydra_node.runner import ray_workers

        worker_bytes = await asyncio.to_thread(sandbox.counted_bytes)
        possible = await asyncio.to_thread(ray_workers.count_possible_workers, certified.spec, worker_bytes)
        count = min(stretch_count, possible)
        text = f"replaying {stretch_count} stretches between checkpoints, {count} at a time on the Ray cluster"
        self._tell(Topic.REPLAY_PLANNED, text, stretches=stretch_count, workers=count)
        self.report(Busy("waiting for the Ray cluster"))
        inputs = await asyncio.to_thread(ray_workers.SharedInputs.upload, certified.ipfs, certified.spec)
        return [partial(ray_workers.ray_worker, certified, inputs, worker_bytes)] * count

    def _tell(self, topic: Topic, text: str, **details: object) -> None:
        """Report a notice about the job, with the `details` that scripts read."""
        self.report(Notice(text, topic, job=self.number, details=details))

    def _report_success(self, state: TrainState, model: str | None) -> None:
        stop = state.step
        digest = state.digest().hex()
        text = f"steps 0 to {stop - 1:,} are true, and lead to the state {digest}"
        if model:
            text += f"\nthe published model {model} holds these parameters"
        self._tell(Topic.VERIFIED, text, stop=stop, state=digest, model=model)

    def _blame_committee(self, fault: str) -> None:
        text = (
            f"FAILED: {fault}\nthe committee signed this, so there is no trainer to accuse; "
            f"while a result can be appealed, run: hydra-validator verify {self.number} --appeal"
        )
        self.report(Notice(text, Topic.INVALID_CERTIFICATE, job=self.number))

    async def _handle_false_step(
        self, host: Host, false_step: FalseCertifiedStep, state: TrainState, checkpoint: int | None
    ) -> None:
        culprits = {wallet: offense.value for wallet, offense in false_step.culprits.items()}
        offenses = "; ".join(f"{wallet} {offense}" for wallet, offense in culprits.items())
        text = f"FAILED: step {state.step:,} is false: {offenses}"
        if checkpoint is not None:
            export = f"hydra-node job export {self.number} --step {checkpoint} --out FOLDER"
            text += f"\na new job can continue from the last true kept checkpoint: {export}"
        self._tell(Topic.FALSE_STEP, text, step=state.step, culprits=culprits, checkpoint=checkpoint)

        at_stake = await asyncio.to_thread(self._stake_of, list(culprits))
        if not at_stake:
            self.report(Notice("it is too late to accuse: no culprit has stake left in this job"))
        elif self.may_accuse:
            await self._accuse(host, false_step, state)
        else:
            bond = await asyncio.to_thread(self.client.training.bond_of, self.number)
            command = f"hydra-node job verify {self.number} --accuse"
            text = f"to accuse it for a bond of {self.client.currency.format(bond, 'up')}, run: {command}"
            self._tell(Topic.MAY_ACCUSE, text, bond_wei=bond, command=command)

    def _stake_of(self, wallets: list[str]) -> int:
        """Return the stake that an accusation of some trainers could still slash, in wei."""
        if self.client.escrow.job(self.number).ended_at:
            return 0
        return sum(self.client.training.trainer(self.number, wallet).allocation for wallet in wallets)

    async def _accuse(self, host: Host, false_step: FalseCertifiedStep, state: TrainState) -> None:
        """Accuse a step, and serve the evidence until a final round has judged it."""
        tag = f"verify/{self.number}/evidence"
        cid = await asyncio.to_thread(accusations.publish_evidence, host.ipfs, false_step.accused_part, state, tag)
        accused = await asyncio.to_thread(self._send_accusation, cid)
        text = f"accusation {accused.number} by {accused.accuser} names this step; serving it until it is judged"
        self._tell(Topic.ACCUSED, text, number=accused.number, cid=cid, bond_wei=accused.bond)

        def is_judged(_job: object) -> bool:
            return outcome_of(self.client.history, accused) is not AccusationOutcome.OPEN

        warning = "the bond is lost unless validators get the evidence: repeat the command"
        with report_if_canceled(self.report, Notice(warning, Topic.INTERRUPTED, job=self.number)):
            await lifecycle.wait_for(self.client, self.number, is_judged, "the accusation was judged")
        outcome = outcome_of(self.client.history, accused)
        text = f"the accusation {outcome}"
        if outcome is not AccusationOutcome.DISMISSED and accused.accuser == self.client.address:
            bond = self.client.currency.format(accused.bond, "exact")
            unstake = self.client.command(f"unstake {terminal.quote(bond)}")
            text += f"; to get the bond back, run: {unstake}"
        self._tell(Topic.JUDGED, text, number=accused.number, outcome=outcome.name.lower())

    def _send_accusation(self, cid: str) -> Accused:
        """Return this wallet's accusation that names a file. Unless one stands, stake the bond and make it."""
        history = self.client.history
        history.refresh()
        own = {"job_id": self.number, "accuser": self.client.address, "cid": cid}
        if accusations.may_accuse(self.client, self.number, cid):
            registration.stake_up_to(self.client, self.client.training.bond_of(self.number))
            accusations.accuse(self.client, self.number, Role.TRAINER, cid)
            history.refresh()
        return history.find(Accused, final=False, **own)[-1]


def verify_job(session: Session, number: int, *, accuse: bool, threads: int | None, ray: str) -> bool:
    """Recompute a paid job's training, and return whether every signed step is correct. See `Job.verify`."""
    if threads is not None and threads < 1:
        raise InvalidOptionError(f"invalid --threads {threads}", expected="at least 1")
    client = session.signer if accuse else session.reader
    client.history.refresh()
    if accuse:  # ask now, because the replay may take days
        bond = client.training.bond_of(number)
        require_tokens(client, bond - registration.unallocated_stake(client))
        shown = client.currency.format(bond, "exact")
        session.confirm(f"If a step is false, stake {shown} as a bond and accuse it?")

    kept = KeptCheckpoints.of_job(session.config.home, client, number)
    thread_count = threads or joblib.cpu_count()
    leave_cluster = connect_to_ray(ray) if ray else None

    async def replay(report: Listener) -> bool:
        job = JobVerification(WalletNode(session), client, number, report, kept, thread_count, leave_cluster, accuse)
        return await job.run()

    return session.run(replay)


def connect_to_ray(address: str) -> Callable[[], None]:
    """Connect this process to the Ray cluster at an address, and return a blocking function that disconnects.

    A connection that already exists is used, and is never closed. Raises HydraError if the cluster cannot be reached.

    Ray exchanges pickled objects, so a cluster and its client can run any code on each other.
    "auto" is the cluster that this machine is part of. Call this before starting threads that use relative paths,
    because it briefly changes the current directory.
    """
    on_terminate = signal.getsignal(signal.SIGTERM)
    try:
        import ray

        if ray.is_initialized():
            return lambda: None  # the connection belongs to the user's own code, such as a notebook
        # Ray's workers import first from the directory in which the client connected, which may be anyone's.
        with chdir(Path(__file__).parents[2]):
            ray.init(address, log_to_driver=False, logging_level=logging.WARNING)
    except (ImportError, ConnectionError, ValueError, RuntimeError) as error:
        raise HydraError(
            f"cannot connect to a Ray cluster at {address!r} ({error})",
            remedy=f"omit --ray, or run `ray start --head`. To install Ray, {how_to_install('cluster')}",
        ) from error
    if on_terminate is not None and signal.getsignal(signal.SIGTERM) != on_terminate:
        signal.signal(signal.SIGTERM, on_terminate)  # Ray's handler would exit without the command's cleanup
    disconnect: Callable[[], None] = ray.shutdown
    return disconnect
