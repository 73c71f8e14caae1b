"""How long a validator keeps the inputs of jobs. Anyone can open jobs, so none may occupy its disk for free."""

import asyncio
from functools import partial

from hydra_node.storage.blockstore import tags
from hydra_node.storage.errors import StorageError
from hydra_validator.committee.judge import Services

DAY_SECONDS = 86_400
DATASET_SECONDS = 30 * DAY_SECONDS
"""How long a training set stays available after its job, for the metrics of `job export`."""

_PREFIX = "inputs/"


def input_tag(job_id: int) -> str:
    """Return the prefix of the tags that keep a job's inputs. The input's name follows after a slash."""
    return f"{_PREFIX}{job_id}"


async def delete_expired(services: Services) -> None:
    """Delete expired inputs daily and whenever a job ends, until canceled."""
    watch, checked = services.watch, (-1, -1)
    while True:
        await watch.next_update()
        if checked != (checked := (len(watch.find("JobEnded", final=True)), watch.now // DAY_SECONDS)):
            try:
                await asyncio.to_thread(tags.discard, services.host.store, partial(_has_expired, services))
            except (OSError, StorageError) as error:
                services.report("cleanup_failed", f"cannot delete expired inputs; retrying tomorrow: {error}", {})


def _has_expired(services: Services, tag: str) -> bool:
    """Return whether a tag keeps an input of a job that ended without a result, or an old training set."""
    if not tag.startswith(_PREFIX):
        return False
    job_id, name = tag.removeprefix(_PREFIX).split("/")
    find = partial(services.watch.find, jobId=int(job_id), final=True)
    if not (ended := find("JobEnded")):
        return False
    return not find("RoundSettled") or (name == "dataset" and services.watch.now > ended[0].timestamp + DATASET_SECONDS)
