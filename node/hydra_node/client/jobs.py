"""The handle of a training job."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra_node.chain.bindings.events import Accused, RoundSettled, TrainingOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind
from hydra_node.client.escrow import Escrowed
from hydra_node.compute.inputs import open_program
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError, InvalidOptionError, UnsupportedModelError
from hydra_node.events import Busy, Listener, ModelExported, ModelMeasured, Notice, Topic
from hydra_node.ipfs.disk import atomic_create, require_absent
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs import registration
from hydra_node.protocol.jobs.accusation_outcome import outcome_of
from hydra_node.protocol.jobs.head import head_of
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.roles.participant.account import require_tokens
from hydra_node.roles.participant.documents import FETCH_TIMEOUT, fetch_spec
from hydra_node.roles.participant.escrow import EscrowStatus, escrow_fields
from hydra_node.roles.participant.listing import require_job
from hydra_node.roles.sponsor.jobs import evaluation
from hydra_node.roles.sponsor.jobs.evaluate import evaluations, records, wording
from hydra_node.roles.sponsor.jobs.follow import resume
from hydra_node.session.node import Node
from hydra_node.session.session import Session
from hydra_node.system import extras

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class JobStatus(EscrowStatus):
    """A training job's escrow, terms, progress and trainers. Steps are counted as on chain: one for each all-reduce.

    Attributes:
        launch: How often the committee has started the training.
        roster: The wallets that the current launch takes in.
        named_trainers: The only wallets that may join a closed job, or None if the job is open.
        trainers: The wallets that have joined.
        spec: What is trained and how, or None if no peer provides it.
        pay: Each trainer's `account` and `samples` in the latest final round, with an `explanation`.
    """

    rate_per_sample_wei: int
    min_stake_wei: int
    steps: int
    certified_steps: int
    certified_state: str | None
    launch: int
    roster: list[str]
    expelled: list[str]
    accusations: list[str]
    settled_rounds: int
    named_trainers: list[str] | None
    trainers: list[str]
    spec: TrainingSpec | None
    pay: list[dict[str, object]]


class Job(Escrowed["Job"]):
    """A training job. Get one from `Client.create_job` or `Client.job`. `wait` returns the job once it is settled."""

    def status(self) -> JobStatus:
        """Return the job's current state, from the chain and from peers."""
        client, number = self._session.reader, self.number
        escrow = escrow_fields(client, number)
        terms = client.training.terms(number)
        head = head_of(client.history, number)
        accusations = client.history.find(Accused, job_id=number)
        (opened,) = client.history.find(TrainingOpened, job_id=number)
        trainers = list(enrollment_of(client, number).joined_in)

        async def fetch(_report: Listener) -> tuple[TrainingSpec | None, list[dict[str, object]]]:
            async with Node(self._session).ephemeral(client) as host:
                spec = await fetch_spec(client, host.ipfs, number)
                return spec, await asyncio.to_thread(_pay, client, host.ipfs, number, trainers)

        spec, pay = self._session.run(fetch)
        return JobStatus(
            **escrow,
            rate_per_sample_wei=terms.rate_per_sample,
            min_stake_wei=terms.stake,
            steps=terms.steps,
            certified_steps=head.step,
            certified_state=head.state.hex() or None,
            launch=head.launch,
            roster=list(head.roster),
            expelled=sorted(head.expelled),
            accusations=[f"{each.number} {outcome_of(client.history, each)}" for each in accusations],
            settled_rounds=len(client.history.find(RoundSettled, job_id=number)),
            named_trainers=list(opened.trainers) or None,
            trainers=trainers,
            spec=spec,
            pay=pay,
        )

    @extras.explained()
    def export(self, out: str | Path) -> ModelExported:
        """Save the trained model, with a model card that shows how to load it.

        The card includes the latest results of `measure` and `Client.evaluate`, but an export never waits for them.
        The wallet's node then keeps the model. Validators keep it for 30 days.

        Args:
            out: A folder to create, or a .safetensors file for the weights alone.

        Raises:
            NoModelError: The job has no audited model, or none yet.
        """
        return export_model(self._session, self.number, Path(out))

    def measure(self) -> evaluations.Metrics:
        """Run the model on the job's validation split, on this machine. The dashboard and later cards show the result.

        Returns:
            The "loss", the "samples" and any "accuracy", "before" and "after" training.

        Raises:
            NoModelError: The job has no audited model, or none yet.
            InvalidOptionError: The job held out no samples.
        """
        from hydra_node.roles.sponsor.jobs import export

        client, number = self._session.reader, self.number
        require_job(client, number, Kind.TRAINING)

        async def run(report: Listener) -> evaluations.Metrics:
            report(Busy("waiting for the results on the validation split"))
            async with Node(self._session).guest(client) as host:
                trained = await export.find_model(client, host.ipfs, number)
                with settlements.fetching_result(client.history, number, f"job {number}'s dataset"):
                    metrics = await asyncio.to_thread(export.measure, host.ipfs, trained)
            if not metrics:
                raise InvalidOptionError(f"job {number} has no validation split", remedy="evaluate it with --test FILE")
            evaluations.save(self._session.config.home, str(trained.checkpoint), metrics)
            lines = [f"job {number}, {line}" for line in export.describe_stages(metrics)]
            report(ModelMeasured("\n".join(lines), metrics, job=number))
            return metrics

        return self._session.run(run)

    def load_into(self, model: nn.Module) -> None:
        """Copy the trained parameters into a module like the one in the request. Its frozen ones stay as they are.

        Raises:
            NoModelError: The job has no audited model, or none yet.
            UnsupportedModelError: The module lacks one of the job's parameters. Nothing has been copied.
        """
        import torch

        from hydra_node.roles.sponsor.jobs import export

        client, number = self._session.reader, self.number
        client.history.refresh()

        async def fetch(_report: Listener) -> Mapping[str, Any]:
            async with Node(self._session).guest(client) as host:
                trained = await export.find_model(client, host.ipfs, number)
                program = await asyncio.to_thread(open_program, host.ipfs, trained.spec)
                return program.unflatten(await asyncio.to_thread(export.read_trained, host.ipfs, trained, program))

        weights = self._session.run(fetch)
        parameters = dict(model.named_parameters())
        for name, weight in weights.items():
            if name not in parameters or parameters[name].shape != weight.shape:
                raise UnsupportedModelError(
                    f"job {number} trained {name!r} of shape {list(weight.shape)}, which this module does not have",
                    remedy="build the module as it was when the job was created",
                )
        with torch.no_grad():
            for name, weight in weights.items():
                parameters[name].copy_(torch.from_numpy(weight))

    def verify(self, first: int = 0, stop: int | None = None, *, accuse: bool = False, threads: int = 1) -> bool:
        """Replay the certified steps on this machine, and return whether they are true and lead to the model.

        This takes as long as one trainer would take for the job, and another call resumes it.

        Args:
            first: The first step to replay, counted from 0.
            stop: The step before which to stop. Default: the job's end.
            accuse: Whether to accuse a false step on chain, for a bond. Only this needs a wallet.
            threads: CPU threads that compute.
        """
        from hydra_node.roles.verifier import JobVerification

        session = self._session
        client = session.signer if accuse else session.reader
        client.history.refresh()
        if accuse:  # ask now, because the replay may take days
            bond = client.training.bond_of(self.number)
            require_tokens(client, bond - registration.unallocated_stake(client))
            shown = client.currency.format(bond, "exact")
            session.confirm(f"If a step is false, stake {shown} as a bond and accuse it?")

        async def replay(report: Listener) -> bool:
            return await JobVerification(Node(session), client, self.number, report, threads, accuse).run(first, stop)

        return session.run(replay)

    def leave(self) -> None:
        """Leave the job as a trainer. Before training begins, this frees the stake; afterward, it is final."""
        client, number = self._session.signer, self.number
        self._session.confirm(f"Leave job {number}? If training has begun, you cannot rejoin.")
        client.training.leave(number)
        when = "once the job has ended" if client.training.trainer(number, client.address).allocation else "now"
        self._session.report(Notice(f"left job {number}; you can unstake {when}", Topic.LEFT, job=number))

    async def _follow(self, report: Listener) -> Job:
        checkpoint = await resume(self._session, report, self.number)
        if checkpoint and not records.load_outcome(self._session.config.home, str(checkpoint)):
            await evaluation.evaluate_as_requested(self._session, self.number, report)
        return self


def _pay(client: ChainClient, ipfs: IpfsClient, number: int, trainers: list[str]) -> list[dict[str, object]]:
    """Return each trainer's pay in the latest settlement."""
    rounds = settlements.settled_rounds(client.history, number)
    if not rounds:
        return []
    try:
        document = settlements.read(ipfs, rounds[-1], FETCH_TIMEOUT)
    except HydraError as error:
        return [{"account": account.lower(), "explanation": str(error)} for account in trainers]
    return [each.summary() | {"explanation": each.explain()} for each in document.trainers]


def check_destination(path: Path) -> None:
    """Raise a HydraError unless a model can be exported to `path`."""
    if not path.absolute().parent.is_dir():
        raise InvalidOptionError(f"directory {path.parent} does not exist", remedy="create it, or choose another")
    require_absent(path)


def export_model(session: Session, number: int, path: Path, planned: bytes | None = None) -> ModelExported:
    """Implement `Job.export`. A job needs no sandbox if this process has `planned` a spec with the same digest."""
    from hydra_node.roles.sponsor.jobs import export

    check_destination(path)
    client = session.reader
    require_job(client, number, Kind.TRAINING)
    home = session.config.home
    has_card = path.suffix != ".safetensors"

    async def download(report: Listener) -> ModelExported:
        report(Busy("waiting for the model's download"))
        with atomic_create(path) as temporary:
            async with Node(session).guest(client) as host:
                trained = await export.find_model(client, host.ipfs, number)
                trained = trained._replace(is_own=trained.spec.digest() == planned)
                outcome = records.load_outcome(home, str(trained.checkpoint))
                metrics = evaluations.load(home, str(trained.checkpoint))
                what = f"job {number}'s dataset, whose license the card states,"
                with settlements.fetching_result(client.history, number, what, ", or use --out FILE.safetensors"):
                    if has_card:
                        results = wording.for_card(outcome)
                        await asyncio.to_thread(export.write_folder, host.ipfs, trained, temporary, results, metrics)
                    else:
                        await asyncio.to_thread(export.write_file, host.ipfs, trained, temporary)
        lines = [f"{path}: the model of job {number}, {trained.checkpoint}", *export.describe_stages(metrics)]
        if outcome:
            lines.append(wording.headline(outcome))
        elif has_card and records.load_holdout(home, trained.spec.digest()):
            lines.append(f"for a card with the results by group, first run: hydra-node job evaluate {number}")
        elif trained.spec.validation_split and not metrics:
            lines.append(f"to see what it has learned, run: hydra-node job evaluate {number} --validation")
        exported = ModelExported("\n".join(lines), str(trained.checkpoint), str(path), metrics, job=number)
        report(exported)
        return exported

    return session.run(download)
