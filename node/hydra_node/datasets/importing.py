"""Turn a user's files, or a dataset on the Hugging Face Hub, into a dataset in IPFS."""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from hydra_node.datasets import sharded
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.formats import guess_suffix
from hydra_node.datasets.readers.table import open_table
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.system import filesystem

_UNIXFS_CID = re.compile(r"(?:/ipfs/|ipfs://)?(Qm[1-9A-HJ-NP-Za-km-z]{44}|baf(?:yb|kr)ei[a-z2-7]{52})/?")


def file_cid(source: str) -> Cid | None:
    """Return the CID if `source` names a file or directory in IPFS, as opposed to a path or a dataset manifest."""
    match = _UNIXFS_CID.fullmatch(source)
    return Cid.parse(match[1]) if match else None


@contextmanager
def _local_copy(ipfs: IpfsClient, source: str, report: Report) -> Iterator[str]:
    """Yield a temporary download of `source` if it is a CID, and otherwise `source`."""
    cid = file_cid(source)
    if cid is None:
        yield source
        return
    with filesystem.scratch_folder("hydra-") as folder:
        path = folder / str(cid)
        report(f"fetching {cid}")
        # The blocks, this copy and the dataset may share one disk.
        ipfs.get(cid, path, shutil.disk_usage(folder).free // 3)
        if path.is_file():
            suffix = guess_suffix(path)
            report(f"reading it as {suffix}; if that is wrong, keep the file's name with: ipfs add -w FILE")
            named = path.with_name(path.name + suffix)
            filesystem.replace(path, named)
            path = named
        yield str(path)


def create(ipfs: IpfsClient, source: str, options: ReadOptions, *, license_name: str, report: Report) -> Cid:
    """Stream a file, folder, archive or hub dataset into a pinned dataset and return its CID.

    Args:
        ipfs: The node that stores the dataset.
        source: A path, the CID of a file or directory, or `OWNER/NAME[:CONFIG]` on the Hugging Face Hub.
        options: Overrides for what is otherwise inferred.
        license_name: License of the data.
        report: Receives progress and a description of what was read or left out.

    Raises:
        InvalidDataError: The source is unreadable or ambiguous. The message names the file, row and column.
    """
    with _local_copy(ipfs, source, report) as path, open_table(path, options, report, publishes=True) as table:
        columns = table.infer_columns(keep_unused=options.keep_unused)
        rows = (row for _, row in table.rows(columns))
        return sharded.write(ipfs, tuple(columns.values()), rows, license_name=license_name)
