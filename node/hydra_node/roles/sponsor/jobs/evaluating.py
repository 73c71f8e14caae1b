"""Check a job's test set before it is paid for, and evaluate finished jobs on it. All of it stays on this machine."""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.chain.enums import Kind
from hydra_node.datasets import sharded
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import InvalidOptionError
from hydra_node.evaluation import outcome_text, validation_text
from hydra_node.evaluation.curve import Metrics
from hydra_node.evaluation.holdout import Holdout, HoldoutRows, open_holdout
from hydra_node.evaluation.results import Outcome
from hydra_node.events import Busy, Evaluated, Listener, Note, Notice, Planning, Topic
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol import settlements
from hydra_node.roles.participant.listing import require_job
from hydra_node.roles.sponsor.campaigns import names
from hydra_node.roles.sponsor.jobs import records
from hydra_node.roles.sponsor.jobs.inputs import JobInputs, group_columns, locate_holdout, open_store, temporary_store
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system import extras

if TYPE_CHECKING:
    from hydra_node.roles.sponsor.jobs.candidates import Candidates

_log = logging.getLogger(__name__)


def check(
    ipfs: IpfsClient,
    holdout: Holdout,
    *,
    dataset: Cid,
    sources: Iterable[str],
    report: Listener,
) -> None:
    """Read a whole test set as its evaluation will, given the job's `dataset` and the `sources` of that. Blocking.

    Raises:
        InvalidDataError: It does not fit the training data, or lacks a column to group by.
        InvalidOptionError: It is among the training files, and so would be published.
    """

    @cache
    def note(text: str) -> None:
        report(Planning(f"test set: {text}"))

    training = sharded.open_dataset(ipfs, dataset)
    with open_holdout(ipfs, holdout, training.used_columns(), note) as table:
        rows = HoldoutRows.read(table, training.used_columns())
        groups = sum(len(set(grouping)) for grouping in rows.groupings(holdout.group_by))
    overlap = rows.count_in(training)
    is_inside = any(_contains(each, holdout.source) for each in sources)
    if is_inside and overlap > len(rows.places) / 2:  # a folder's test split is inside it too, but is not trained on
        raise InvalidOptionError(
            f"the test set ({holdout.source}) is part of the training data", remedy="move it out of --data"
        )
    note(f"{len(rows.places):,} row(s) in {groups or 1:,} group(s), which stay on this machine")
    for warning in rows.warnings(overlap):
        report(Notice(f"warning: {warning}"))


def _contains(data: str, test: str) -> bool:
    path = Path(test).resolve()
    return path.exists() and path.is_relative_to(Path(data).expanduser().resolve())


def remember(session: Session, number: int, holdout: Holdout) -> None:
    """Give a job that is already open another test set."""
    records.save_holdout(session.config.home, _spec_hash(session, number), holdout)


def remembered(session: Session, number: int) -> Holdout | None:
    """Return the test set with which a job was created on this machine, if any."""
    return records.load_holdout(session.config.home, _spec_hash(session, number))


def _spec_hash(session: Session, number: int) -> bytes:
    history = session.reader.history
    history.refresh()
    return opening_event(history, number).terms.spec_hash


def evaluate(
    session: Session,
    models: Sequence[int | Path],
    test: names.Source | None,
    group_by: Sequence[str],
    options: ReadOptions,
) -> list[Outcome]:
    """Score jobs, given by their numbers, and exported folders on the same rows. See `Client.evaluate`."""
    if not models or len(set(models)) < len(models):
        listed = ", ".join(map(str, models)) or "nothing"
        raise InvalidOptionError(f"cannot evaluate {listed}", expected="one or more different jobs or folders")
    numbers = [each for each in models if isinstance(each, int)]
    for number in numbers:
        require_job(session.reader, number, Kind.TRAINING)
    if test is None:
        holdout = _default_holdout(session, models)
        given = {name: value for name, value in vars(options).items() if value != getattr(ReadOptions, name)}
        holdout = replace(
            holdout, group_by=group_columns(group_by) or holdout.group_by, options=replace(holdout.options, **given)
        )
    else:
        holdout = locate_holdout(session, test, group_by, options)
    extras.require(extras.Extra.SPONSOR)

    async def run(report: Listener) -> list[Outcome]:
        from hydra_node.roles.sponsor.jobs.candidates import open_candidates
        from hydra_node.roles.sponsor.jobs.trained_model import find_model

        report(Busy("waiting for the models"))
        home = session.config.home
        async with AsyncExitStack() as stack:
            if numbers:
                ipfs = (await stack.enter_async_context(WalletNode(session).guest(session.reader))).ipfs
            else:  # folders need no network
                store = stack.enter_context(temporary_store())
                ipfs = await stack.enter_async_context(open_store(session, JobInputs({}, holdout, []), store))
            sources: list[Candidates | Path] = []
            for model in models:
                if isinstance(model, Path):
                    sources.append(model)
                    continue
                trained = await find_model(session.reader, ipfs, home, model)
                # A baseline is fitted on the held-out rows too, so only trained models can be compared on those.
                candidates = open_candidates(ipfs, trained, home, wants_trained=bool(holdout.only_rows))
                sources.append(stack.enter_context(candidates))
            return await _evaluate(session, ipfs, sources, holdout, report)

    return session.run(run)


def measure_job(session: Session, number: int) -> Metrics:
    """Complete and report a job's validation curve. See `Job.measure`."""
    from hydra_node.roles.sponsor.jobs.trained_model import find_model

    client = session.reader
    require_job(client, number, Kind.TRAINING)

    async def run(report: Listener) -> Metrics:
        report(Busy("waiting for the results on the validation split"))
        async with WalletNode(session).guest(client) as host:
            with settlements.explain_missing_result(client.history, number, f"job {number}'s dataset"):
                trained = await find_model(client, host.ipfs, session.config.home, number, measure=True)
        if not trained.spec.validation_split:
            raise InvalidOptionError(f"job {number} has no validation split", remedy="evaluate it with --test FILE")
        for point in trained.curve.points:
            report(validation_text.announce(trained.curve, point, number))
        lines = [
            f"job {number}, {line}"
            for line in validation_text.describe_results(trained.curve, str(trained.checkpoint), None)
        ]
        report(Notice("\n".join(lines), Topic.MODEL_MEASURED, job=number, details={"metrics": trained.metrics}))
        return trained.metrics

    return session.run(run)


def _default_holdout(session: Session, models: Sequence[int | Path]) -> Holdout:
    """Return the test set of the last job that has one, or else the rows that the last job has held out."""
    numbers = [each for each in models if isinstance(each, int)]
    for number in reversed(numbers):
        holdout = remembered(session, number)
        if holdout is not None:
            return holdout
    if len(numbers) == len(models):
        validation = records.load_own_job(session.config.home, _spec_hash(session, numbers[-1]))
        if validation and validation.dataset and validation.rows:
            return Holdout(validation.dataset, (), ReadOptions(), frozenset(validation.rows))
    name = f"job {models[-1]}" if isinstance(models[-1], int) else models[-1]
    raise InvalidOptionError(f"this machine knows of no test set for {name}", remedy="pass --test FILE")


async def evaluate_as_requested(session: Session, candidates: "Candidates", holdout: Holdout, report: Listener) -> None:
    """Evaluate a job on the test set with which it was created. A failure is reported, and not raised."""
    number = candidates.trained.job_id
    try:
        await _evaluate(session, candidates.ipfs, [candidates], holdout, report)
    except Exception as error:  # noqa: BLE001  the job has succeeded, and a script must still reach its export
        _log.debug("the evaluation of job %d failed", number, exc_info=True)
        text = (
            f"job {number} was not evaluated: {error}. To try again, run: hydra-node job evaluate {number} --test FILE"
        )
        report(Notice(text, job=number))


async def _evaluate(
    session: Session, ipfs: IpfsClient, models: Sequence["Candidates | Path"], holdout: Holdout, report: Listener
) -> list[Outcome]:
    """Return the outcome of each of the `models`. A single job is compared with its own baseline."""
    extras.require(extras.Extra.SPONSOR)
    busy = Busy("waiting for the results on the test set")
    report(busy)
    from hydra_node.evaluation.comparison import Contender, measure  # imports torch

    @cache
    def note(text: str) -> None:
        report(Note(text))
        report(busy)

    def run() -> list[Outcome]:
        with_alternative = len(models) == 1 and not holdout.only_rows
        contenders = []
        for model in models:
            if isinstance(model, Path):
                contenders.append(Contender(str(model), model))
            else:
                contenders += model.contenders(with_alternative=with_alternative)
        return measure(ipfs, contenders, holdout, note)

    all_outcomes = await asyncio.to_thread(run)
    announce(all_outcomes, report)
    outcomes = all_outcomes[-len(models) :]
    for model, outcome in zip(models, outcomes, strict=True):
        if not isinstance(model, Path) and not holdout.only_rows:
            records.save_outcome(session.config.home, str(model.trained.checkpoint), outcome)
    return outcomes


def announce(outcomes: Sequence[Outcome], report: Listener) -> None:
    """Report the outcomes of models on the same rows. The tables of any further models hold the first one's figures."""
    for index, outcome in enumerate(outcomes):
        is_reference = index == 0 and len(outcomes) > 1
        text = outcome_text.headline(outcome) if is_reference else outcome_text.for_terminal(outcome)
        report(Evaluated(text, msgspec.to_builtins(outcome), job=outcome.job))
