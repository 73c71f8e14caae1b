"""The columns that an export adds to a campaign's rows: who gave each row, and what its checks found.

An address leads to its owner's payments, and often to a name, so an export has only pseudonyms. The original of a
corrected text stays in the manifest, because a sponsor may have corrected the text in order to remove something.
"""

import hashlib
from itertools import islice
from typing import TYPE_CHECKING

from hydra_node.datasets import audio
from hydra_node.datasets.audio.pseudonyms import PSEUDONYM_BYTES, SPONSOR, is_pseudonym
from hydra_node.datasets.campaign_manifest import RowCheck
from hydra_node.datasets.readers.values import name_of
from hydra_node.datasets.sharded import CampaignDataset, DatasetReader

if TYPE_CHECKING:
    import pyarrow as pa


def pseudonym(network: str, name: str) -> str:
    """Return the pseudonym for a contributor's address or a speaker's `name` on the deployment `network`.

    The pseudonym is the same in every export, so that people who combine two exports can keep the speakers apart.
    Only somebody who knows the network's name, as its members do, can test a guess. An empty name gives SPONSOR, and a
    name that is a pseudonym already stays as it is.
    """
    if is_pseudonym(name):
        return name
    digest = hashlib.blake2b(f"{network}\n{name.casefold()}".encode(), digest_size=PSEUDONYM_BYTES)
    return f"person-{digest.hexdigest()}" if name else SPONSOR


def provenance_columns(data: DatasetReader) -> dict[str, pa.Array]:
    """Return the columns that an export adds to a campaign's rows, such as `contributor_id` and `review_result`, by
    name.

    Any other dataset gets none. A column that names speakers is replaced with their pseudonyms, but no other column of
    the dataset is ever replaced.
    """
    import pyarrow as pa  # which an idle node does not need

    if not isinstance(data, CampaignDataset):
        return {}
    network = data.manifest.network
    checks = [check for entry in data.manifest.entries for check in entry.row_checks()]
    checks += [RowCheck(0)] * (len(data) - len(checks))  # for the reference
    contributors = list(islice(data.contributors(), len(data)))
    added = {
        "contributor_id": pa.array([pseudonym(network, address) for address in contributors], pa.string()),
        "review_result": pa.array([str(check.result) for check in checks], pa.string()),
    }
    replaced = {}
    if data.has_recordings:
        added |= {
            "votes_for": pa.array([check.votes_for for check in checks], pa.int64()),
            "votes_against": pa.array([check.votes_against for check in checks], pa.int64()),
            "doubt": pa.array([check.doubt for check in checks], pa.float64()),
            "fault": pa.array([check.fault or None for check in checks], pa.string()),
        }
        for column in (each for each in data.columns if audio.speaker_columns([each.name])):
            names = (name_of(column, row[column.name]) for row in data)
            speakers = (name or address for name, address in zip(names, contributors, strict=True))
            replaced[column.name] = pa.array([pseudonym(network, speaker) for speaker in speakers], pa.string())
    taken = {column.name for column in data.columns}
    if data.has_recordings and not replaced:
        replaced["speaker_id"] = added["contributor_id"]
    return replaced | {name: cells for name, cells in added.items() if name not in taken}
