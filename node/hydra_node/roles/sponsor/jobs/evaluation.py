"""Check a job's test set before it is paid for, and evaluate finished jobs on it. All of it stays on this machine."""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from hydra_node.chain.contracts.lifecycle import opening
from hydra_node.chain.enums import Kind
from hydra_node.datasets import sharded
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.frames import Frame
from hydra_node.errors import InvalidOptionError
from hydra_node.events import Busy, Evaluated, Listener, Note, Notice, Planning, Topic
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol import settlements
from hydra_node.roles.participant.listing import require_job
from hydra_node.roles.sponsor.campaigns import names
from hydra_node.roles.sponsor.jobs.evaluate import records, wording
from hydra_node.roles.sponsor.jobs.evaluate.holdout import HoldoutRows, open_holdout
from hydra_node.roles.sponsor.jobs.evaluate.records import Holdout
from hydra_node.roles.sponsor.jobs.evaluate.results import Outcome
from hydra_node.roles.sponsor.jobs.validation.curve import Metrics
from hydra_node.roles.sponsor.jobs.validation.wording import announce, describe_results
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system import extras

if TYPE_CHECKING:
    from hydra_node.roles.sponsor.jobs.trained_model import TrainedModel

_log = logging.getLogger(__name__)


def locate(session: Session, test: names.Source, group_by: Sequence[str], options: ReadOptions) -> Holdout:
    """Describe a test set so that a later command finds it from any directory."""
    source = names.resolve(session, test)
    if isinstance(source, str) and (path := Path(source).expanduser()).exists():
        source = str(path.absolute())
    return Holdout(source, _columns(group_by), options)


def _columns(group_by: Sequence[str]) -> tuple[str, ...]:
    """A single text is a sequence too, of its letters."""
    return (group_by,) if isinstance(group_by, str) else tuple(group_by)


def check(
    ipfs: IpfsClient,
    holdout: Holdout,
    *,
    dataset: Cid,
    sources: Iterable[str | Frame],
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


def _contains(data: str | Frame, test: str | Frame) -> bool:
    if isinstance(data, str) and isinstance(test, str):
        path = Path(test).resolve()
        return path.exists() and path.is_relative_to(Path(data).expanduser().resolve())
    return isinstance(data, Frame) and isinstance(test, Frame) and data.digest == test.digest


def remember(session: Session, number: int, holdout: Holdout) -> None:
    """Give a job that is already open another test set."""
    records.save_holdout(session.config.home, _spec_hash(session, number), holdout)


def remembered(session: Session, number: int) -> Holdout | None:
    """Return the test set with which a job was created on this machine, if any."""
    return records.load_holdout(session.config.home, _spec_hash(session, number))


def _spec_hash(session: Session, number: int) -> bytes:
    history = session.reader.history
    history.refresh()
    return opening(history, number).terms.spec_hash


def evaluate(
    session: Session, numbers: Sequence[int], test: names.Source | None, group_by: Sequence[str], options: ReadOptions
) -> list[Outcome]:
    """See `Client.evaluate`."""
    if not numbers or len(set(numbers)) < len(numbers):
        raise InvalidOptionError(f"cannot evaluate the jobs {list(numbers)}", expected="one or more different jobs")
    for number in numbers:
        require_job(session.reader, number, Kind.TRAINING)
    if test is None:
        holdout = _latest_holdout(session, numbers)
        given = {name: value for name, value in vars(options).items() if value != getattr(ReadOptions, name)}
        holdout = Holdout(holdout.source, _columns(group_by) or holdout.group_by, replace(holdout.options, **given))
    else:
        holdout = locate(session, test, group_by, options)
    extras.require(extras.Extra.SPONSOR)

    async def run(report: Listener) -> list[Outcome]:
        from hydra_node.roles.sponsor.jobs.trained_model import find_model

        report(Busy("waiting for the models"))
        async with WalletNode(session).guest(session.reader) as host:
            models = [await find_model(session.reader, host.ipfs, session.config.home, each) for each in numbers]
            return await _evaluate(session, host.ipfs, models, holdout, report)

    return session.run(run)


def measure_job(session: Session, number: int) -> Metrics:
    """Complete and report a job's validation curve. See `Job.measure`."""
    from hydra_node.roles.sponsor.jobs.trained_model import find_model

    client = session.reader
    require_job(client, number, Kind.TRAINING)

    async def run(report: Listener) -> Metrics:
        report(Busy("waiting for the results on the validation split"))
        async with WalletNode(session).guest(client) as host:
            with settlements.fetching_result(client.history, number, f"job {number}'s dataset"):
                trained = await find_model(client, host.ipfs, session.config.home, number, measure=True)
        if not trained.spec.validation_split:
            raise InvalidOptionError(f"job {number} has no validation split", remedy="evaluate it with --test FILE")
        for point in trained.curve.points:
            report(announce(trained.curve, point, number))
        lines = [f"job {number}, {line}" for line in describe_results(trained.curve, str(trained.checkpoint))]
        report(Notice("\n".join(lines), Topic.MODEL_MEASURED, job=number, details={"metrics": trained.metrics}))
        return trained.metrics

    return session.run(run)


def _latest_holdout(session: Session, numbers: Sequence[int]) -> Holdout:
    for number in reversed(numbers):
        holdout = remembered(session, number)
        if holdout is not None:
            return holdout
    raise InvalidOptionError(
        f"this machine knows of no test set for job {numbers[-1]}", remedy="pass --test FILE, or --validation"
    )


async def evaluate_as_requested(
    session: Session, ipfs: IpfsClient, trained: "TrainedModel", holdout: Holdout, report: Listener
) -> None:
    """Evaluate a job on the test set with which it was created. A failure is reported, and not raised."""
    number = trained.job_id
    try:
        await _evaluate(session, ipfs, [trained], holdout, report)
    except Exception as error:  # noqa: BLE001  the job has succeeded, and a script must still reach its export
        _log.debug("the evaluation of job %d failed", number, exc_info=True)
        text = (
            f"job {number} was not evaluated: {error}. To try again, run: hydra-node job evaluate {number} --test FILE"
        )
        report(Notice(text, job=number))


async def _evaluate(
    session: Session, ipfs: IpfsClient, models: Sequence["TrainedModel"], holdout: Holdout, report: Listener
) -> list[Outcome]:
    extras.require(extras.Extra.SPONSOR)
    busy = Busy("waiting for the results on the test set")
    report(busy)
    from hydra_node.roles.sponsor.jobs.evaluate.measuring import measure  # imports torch

    @cache
    def note(text: str) -> None:
        report(Note(text))
        report(busy)

    outcomes = await asyncio.to_thread(measure, ipfs, models, holdout, note)
    for model, outcome in zip(models, outcomes, strict=True):
        records.save_outcome(session.config.home, str(model.checkpoint), outcome)
        is_baseline = outcome.job == outcomes[-1].baseline  # the others' tables have its figures
        text = wording.headline(outcome) if is_baseline else wording.for_terminal(outcome)
        report(Evaluated(text, msgspec.to_builtins(outcome), job=outcome.job))
    return outcomes
