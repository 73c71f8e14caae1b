"""Erase what a host's jobs have left of withdrawn items.

A job ends only when its last replay and accusation are decided. Until then its samples stay, or a trainer could escape
an audit by withdrawing an item of the step on which it has cheated.
"""

import logging
from collections.abc import Callable
from functools import partial

from hydra_node.datasets.lineage import Lineage
from hydra_node.errors import HydraError
from hydra_node.hosting.ended_jobs.job_list import JobList, first_lineage
from hydra_node.hosting.upkeep import block_stores
from hydra_node.jobs import records
from hydra_node.jobs.kept_models import list_kept_models, load_kept_model, model_folder
from hydra_node.jobs.kept_texts import forget_withdrawn
from hydra_node.storage.erasure import erase_datasets
from hydra_node.storage.withdrawals import withdrawn_from

_log = logging.getLogger(__name__)


def erase_from_jobs(jobs: JobList, is_export_hopeless: Callable[[int], bool]) -> None:
    """Erase withdrawn items from kept n-grams, and from the samples and datasets that no job needs. Blocking."""
    if not jobs.has_withdrawals():
        return
    find_withdrawn = partial(withdrawn_from, jobs.folder.collections)
    for each in list_kept_models(jobs.home):
        forget_withdrawn(model_folder(jobs.home, each.number), find_withdrawn)
    waiting, stores = jobs.awaiting_follow_up(), block_stores(jobs.folder)
    needed: set[str] = set()
    samples: dict[str, Lineage] = {}
    for job in jobs.all():
        spec = jobs.spec_of(job, stores)
        if spec is None:
            continue
        source = jobs.source_of(job, spec)
        is_running = not jobs.has_ended(job)  # asked first, or a job that ends just now would lose its samples
        awaits_export = jobs.lacks_model(job) and not is_export_hopeless(job.job_id)
        if is_running or awaits_export or job.job_id in waiting:
            needed |= {spec.dataset, source}
        elif (lineage := first_lineage(stores, source)) and find_withdrawn(lineage):
            samples[spec.dataset] = lineage  # those of an earlier release have no lineage of their own
            if kept := load_kept_model(jobs.home, job.job_id):
                records.forget_examples(jobs.home, kept.checkpoint)
    for store in stores:
        try:
            erase_datasets(store, find_withdrawn, needed=needed, samples=samples)
        except (HydraError, OSError) as error:  # a damaged store must not hold up the others
            _log.warning("erasing withdrawn items from %s is delayed: %s", store.directory, error)
