"""Make the request for a job like an earlier one, on all that a host's collections hold by now.

The earlier job's own files, such as an hour of ELAN's annotations, stay part of the data. What it had from collections
is read anew, so that it has the corrections and lacks what was dropped or withdrawn.

A quick job from the published encoder would be worse than a default job before it, whatever the corrections. So the
quick one goes on from the earlier job's model, whose tuned layers it keeps.
"""

import contextlib
import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from hydra_node.campaigns import data_sources
from hydra_node.campaigns.snapshots import CampaignFailedError
from hydra_node.collection.folder import Collection, Collections
from hydra_node.compute.spec import MAX_TITLE_LENGTH
from hydra_node.datasets import sharded
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.kept_models import kept_instead_of_job, model_folder
from hydra_node.jobs.kept_texts import load_texts
from hydra_node.jobs.records import load_record, save_record
from hydra_node.jobs.request import JobRequest
from hydra_node.jobs.saved_request import load_request
from hydra_node.models.exported.ctc_decoding import DECODING_FILE
from hydra_node.protocol.jobs.job_files import load_spec
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.storage.datasets import run_with_peers
from hydra_node.storage.erasure import is_complete, successor_of
from hydra_node.storage.withdrawals import copy_without
from hydra_node.system import filesystem

_PLAN_ANEW = "press “Train on it”, and choose the data yourself"
_Runs = Callable[[int], RunFolder | None]


def can_go_on_quickly(home: Path, number: int) -> bool:
    """Return whether the host in Hydra's `home` keeps a model of a job that a quick job can train further."""
    return (model_folder(home, number) / DECODING_FILE).is_file()


def can_repeat(home: Path, number: int, run_of: _Runs) -> bool:
    """Return whether this computer knows how a job was started, which it does not after a restore.

    `run_of` returns this computer's folder for a job, or None if the chain does not know the job.
    """
    return _first_request(home, number, run_of) is not None


def request_again(
    session: Session, collection: Collection, earlier: int, notes: Path, request_id: str, *, is_quick: bool = False
) -> JobRequest:
    """Return the request for a job with the options and the data of the job `earlier`, and with a collection. Blocking.

    The choice of data is saved in the folder `notes`, so that a repeated call returns an equal request.
    If `is_quick`, the job trains only the last layers of the earlier job's model.

    Raises:
        HydraError: This computer no longer has the earlier job's options or files, or the collection has no data.
    """
    saved = _first_request(session.config.home, earlier, partial(_run_of, session))
    if saved is None:
        raise HydraError(f"this computer no longer knows how job {earlier} was started", remedy=_PLAN_ANEW)
    if is_quick:
        if not can_go_on_quickly(session.config.home, earlier):
            raise HydraError(f"a quick job cannot go on from the model of job {earlier}", remedy="press “Train again”")
        training = replace(saved.training, quick=True, lora=None)
        saved = replace(saved, model=model_folder(session.config.home, earlier), training=training)
    data = load_record(notes / "data.json", list[str])
    if data is None:
        data = _current_data(session, collection, earlier)
        if (kept := load_texts(model_folder(session.config.home, earlier))) and kept.written:
            filesystem.write_private(notes / "written.txt", "\n".join(kept.written).encode())
            data.append(str(notes / "written.txt"))
        save_record(notes / "data.json", data)
    ending = f", after job {earlier}"
    title = "".join(filter(str.isprintable, collection.terms.title))[: MAX_TITLE_LENGTH - len(ending)] + ending
    return replace(saved, data=data, title=title, request_id=request_id)


def _run_of(session: Session, number: int) -> RunFolder | None:
    if kept_instead_of_job(session, number):
        return None
    return RunFolder.of_job(session.config.home, session.reader, number)


def _first_request(home: Path, number: int, run_of: _Runs) -> JobRequest | None:
    """Return the options of a job or, if it has only gone on from a stopped job or a kept model, those of that job."""
    run = run_of(number)
    saved = load_request(run, data="none yet") if run else None
    if saved and isinstance(saved.model, str):
        start = Path(saved.model)
        if start.name.isdecimal() and start == model_folder(home, int(start.name)).resolve():
            return _first_request(home, int(start.name), run_of)
    stopped = re.match(r"after job (\d+) ", saved.request_id) if saved else None
    return _first_request(home, int(stopped[1]), run_of) if stopped else saved


def _current_data(session: Session, collection: Collection, earlier: int) -> list[str]:
    """Return the CIDs of the datasets of a collection, of the earlier job's other ones, and of that job's own rows."""
    client, store = session.reader, WalletNode(session).block_store()
    client.history.refresh()
    spec, _ = run_with_peers(session, lambda ipfs: load_spec(client, ipfs, earlier), client)
    found = [data_sources.look_up(session, f"campaign:{collection.number}")]
    try:
        cid = successor_of(store, Cid.parse(spec.provenance.dataset))
    except InvalidDataError:  # every row was withdrawn
        return found
    data, collections = sharded.open_dataset(StoreClient(store), cid), Collections(collection.path.parent.parent)
    holders = {each: collections.get(each.campaign) for each in data.lineage.origins}
    own = {origin: each.number for origin, each in holders.items() if each and each.terms.network == origin.network}
    for number in sorted(set(own.values()) - {collection.number}):
        with contextlib.suppress(CampaignFailedError):  # nothing is left of it
            found.append(data_sources.look_up(session, f"campaign:{number}"))
    if (own and isinstance(data, sharded.CampaignDataset)) or data.lineage.count(own) == len(data):
        return found
    if not is_complete(store, cid):
        raise HydraError(f"this computer no longer has the files on which job {earlier} was trained", remedy=_PLAN_ANEW)
    return [*found, str(copy_without(StoreClient(store), data, own.keys()) if own else cid)]
