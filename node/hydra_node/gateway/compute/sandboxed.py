"""What a gateway needs from a sponsor's graphs and weights. These functions run in the job's sandbox."""

import numpy as np
from numpy.typing import NDArray

from hydra_node.compute.engine import tab_memory
from hydra_node.gateway.compute import download
from hydra_node.runner.sandboxed import opened_program, using_the_disk


def check_fits() -> None:
    """Raise UnsupportedModelError if no browser would have the memory for the job."""
    tab_memory.plan_tab(opened_program())


def prepare_download() -> tuple[download.DownloadSummary, dict[str, NDArray[np.uint8]]]:
    """Return the fields of the job's `Download`. The parts are arrays, which leave a sandbox without a copy."""
    with using_the_disk():
        prepared = download.prepare_download(opened_program())
    return prepared.summary, {name: np.frombuffer(part, np.uint8) for name, part in prepared.parts.items()}
