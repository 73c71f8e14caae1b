"""Resolve the data and trainers that a job's request names, and provide the private store in which a job is planned.

Planning stores a model and its data before the sponsor has agreed to publish anything. The wallet's node would serve
them to any peer that knows their CIDs, and keep them after a crash. So they go to a temporary store that no peer can
reach, and are copied to the node only for a confirmed job.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from functools import partial
from os import PathLike
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from hydra_node.campaigns import data_sources
from hydra_node.chain.bindings.events import JobOpened, Revoked
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets import importing
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import InvalidOptionError
from hydra_node.evaluation.holdout import Holdout
from hydra_node.events import Notice
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.online import NodeBlocks
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.export import check_destination
from hydra_node.jobs.holdout_check import require_outside_data
from hydra_node.jobs.request import JobRequest
from hydra_node.models.options import DEFAULT_TRAINERS
from hydra_node.models.recipe import MODEL_KEYWORDS
from hydra_node.p2p.host import Host
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.storage.datasets import current_dataset, reachable_chain
from hydra_node.storage.withdrawals import CurrentDataset
from hydra_node.system import extras
from hydra_node.system.options import require_type
from hydra_node.system.sandbox.scratch import Scratch
from hydra_node.system.terminal import pluralize

MAX_NAMED_TRAINERS = 256  # as in TrainingRegistry
_COPIED_BLOCKS = 64  # at a time


class JobInputs(NamedTuple):
    """The data and the trainers of a job's request, with every name resolved to a path, a CID or an address.

    Attributes:
        sources: The path or CID behind each name in the data. Empty if the model is a module, whose data are arrays.
        trainers: The distinct addresses of the named trainers, sorted.
        datasets: What is known about those of the `sources` that are datasets, by name.
        holdout: The test set, if the request has one.
        pseudonyms: Replaces the names of the speakers in the files.
    """

    sources: dict[str, str]
    trainers: list[str]
    datasets: Mapping[str, CurrentDataset] = MappingProxyType({})
    holdout: Holdout | None = None
    pseudonyms: Pseudonyms | None = None

    def all_sources(self) -> list[str]:
        """Return the path or CID of everything that planning reads: the data, and any test set."""
        return [*self.sources.values(), *([self.holdout.source] if self.holdout else [])]

    def identities(self) -> list[str]:
        """Return a string that identifies each source of the job's data, for recognizing a repeated request.

        For a file or folder, that is its path. For a dataset, it is `CurrentDataset.identity`, which unlike the CID
        stays the same when contributors withdraw rows.
        """
        return [self.datasets[name].identity if name in self.datasets else each for name, each in self.sources.items()]


def resolve_inputs(session: Session, request: JobRequest) -> JobInputs:
    """Look up the data and the trainers that a request names. Only `campaign:N` needs a chain.

    Raises:
        InvalidOptionError: The request names too few or too many trainers, has reading options but no file, or has its
            test set among its data.
    """
    require_type("request", request, JobRequest)
    extras.require(extras.Extra.SPONSOR)
    trainers = sorted({session.address_of(each) for each in request.trainers})
    is_hosted = bool(trainers) and session.host_key is not None
    _check_trainers(len(trainers), request.training.min_trainers or (1 if is_hosted else DEFAULT_TRAINERS))

    sources = {}
    if isinstance(request.model, str | Path):  # the data of a module are its finished samples
        sources = data_sources.look_up_all(session, request.data)
    if sources and all(map(importing.dataset_cid, sources.values())):
        _reject_reading_options(request)
    cids = {name: importing.dataset_cid(source) for name, source in sources.items()}
    datasets = {name: current_dataset(session, cid) for name, cid in cids.items() if cid}
    sources |= {name: dataset.cid for name, dataset in datasets.items()}
    holdout = None
    if request.test is not None:
        holdout = Holdout(data_sources.resolve(session, request.test), tuple(request.group_by), request.test_columns)
        require_outside_data(holdout.source, sources.values())
    return JobInputs(sources, trainers, datasets, holdout, Pseudonyms(session.config.home))


def confirm_data(session: Session, inputs: JobInputs) -> None:
    """Ask the sponsor before training on items that are flagged as hate speech, or that may have been withdrawn.

    Raises:
        HydraError: The sponsor declines.
    """
    for name, dataset in inputs.datasets.items():
        if not dataset.is_checked:
            session.confirm(f"Train on {name}, although contributors may have withdrawn some of it?")
        flagged = [origin for origin in dataset.origins if origin.flagged]
        if flagged:
            count = pluralize(sum(origin.flagged for origin in flagged), "item")
            campaign = min(origin.campaign for origin in flagged)
            text = (
                f"WARNING: {name} holds {count} flagged as hate speech or a threat, perhaps wrongly; to keep or drop "
                f"each, run `hydra-node campaign review {campaign}`, and then train on campaign:{campaign}"
            )
            session.report(Notice(text))
            session.confirm(f"Train on {count} whose flags nobody has reviewed?")


def warn_of_later_withdrawals(session: Session, inputs: JobInputs, job: int) -> None:
    """Warn that an existing `job` still trains on rows that contributors have withdrawn since it was opened.

    This matters when a repeated request resumes that job, instead of opening one without those rows.
    """
    campaigns = {origin.campaign for dataset in inputs.datasets.values() for origin in dataset.origins}
    if not campaigns:
        return
    history = session.signer.history
    history.refresh()
    withdrawn_at = [event.position() for event in history.find(Revoked) if event.job_id in campaigns]
    if withdrawn_at and any(event.position() < max(withdrawn_at) for event in history.find(JobOpened, job_id=job)):
        text = f"WARNING: job {job} keeps what was withdrawn after it opened; for a job without that, add --request-id"
        session.report(Notice(text, job=job))


def _check_trainers(count: int, needed: int) -> None:
    if 0 < count < needed:
        raise InvalidOptionError(
            f"the job names {pluralize(count, 'trainer')}, so it could never start",
            expected=f"at least {needed}",
            remedy="add to --trainer, or lower --min-trainers",
        )
    if count > MAX_NAMED_TRAINERS:
        raise InvalidOptionError(f"the job names {count:,} trainers", expected=f"at most {MAX_NAMED_TRAINERS}")


def _reject_reading_options(request: JobRequest) -> None:
    given = [name for name, value in vars(request.columns).items() if value != getattr(ReadOptions, name)]
    if request.license_name != "none":
        given.append("license")
    if given:
        option = "--" + given[0].replace("_", "-")
        raise InvalidOptionError(
            f"{option} cannot be used with a campaign's data or a dataset CID", remedy=f"remove {option}"
        )


def check_out(request: JobRequest, out: Path, remedy: str = "choose another --out") -> None:
    """Raise a HydraError if a model cannot be saved as `out`: that exists, or lies inside one of the inputs."""
    if out.exists():
        raise InvalidOptionError(f"{out} exists", remedy=remedy)
    check_destination(out)
    # Inputs enter the request's key by their contents. If the export changed them, a repeated run would pay again.
    # The test set is no part of the key, but it is read after the export.
    sources = (*data_sources.as_list(request.data), request.test)
    paths = [str(each) for each in sources if isinstance(each, str | PathLike)]
    if isinstance(request.model, str | Path) and str(request.model) not in MODEL_KEYWORDS:
        paths.append(str(request.model))
    for name in paths:
        if out.resolve().is_relative_to(Path(name).expanduser().resolve()):
            raise InvalidOptionError(f"saving the model as {out} would change the job's input {name!r}", remedy=remedy)


@contextlib.contextmanager
def temporary_store() -> Iterator[BlockStore]:
    """Yield an empty IPFS block store that no peer can reach. It is deleted on exit, or after a crash."""
    scratch = Scratch.create()
    try:
        yield BlockStore(scratch.folder, is_temporary=True)
    finally:
        scratch.delete()


@contextlib.asynccontextmanager
async def open_store(session: Session, sources: Iterable[str], store: BlockStore) -> AsyncIterator[Blocks]:
    """Yield an IPFS client that reads and writes the private block `store`, and serves nothing of it to peers.

    If one of the data `sources` is a CID, a peer is started in order to fetch missing blocks into the store.
    """
    async with contextlib.AsyncExitStack() as stack:
        fetch = None
        if any(map(importing.dataset_cid, sources)):
            chain = await asyncio.to_thread(reachable_chain, session)
            host = await stack.enter_async_context(WalletNode(session).guest(chain))
            fetch = partial(_fetch_through, host, store)
        yield await stack.enter_async_context(NodeBlocks(store, FetchingReader(store, fetch)))


async def _fetch_through(host: Host, store: BlockStore, *cids: Cid) -> None:
    reader = FetchingReader(host.store, host.fetch)
    await reader.prefetch(cids)
    blocks = {cid: await reader.get(cid) for cid in cids}
    await asyncio.to_thread(store.put_all, blocks)


def copy_inputs(spec: TrainingSpec, source: BlockStore, target: BlockStore) -> None:
    """Copy a planned job's model and data from the private store `source` into the node's store `target`, and pin them.

    From then on, peers can fetch them. Raises StorageError.
    """
    wanted = {spec.program, spec.dataset, spec.provenance.dataset}
    for root in source.pins():
        if str(root) in wanted:
            # Blocks that the target has are written too. If they are unpinned, that keeps them from being collected.
            blocks = list(source.walk(root))
            for start in range(0, len(blocks), _COPIED_BLOCKS):
                target.put_all({cid: source.get(cid) for cid in blocks[start : start + _COPIED_BLOCKS]})
            target.pin(root)
