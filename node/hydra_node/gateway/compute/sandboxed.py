"""The functions that prepare a job for browsers. They run in the job's sandbox, since they parse a sponsor's files."""

import numpy as np
from numpy.typing import NDArray

from hydra_node.compute.engine import profiler
from hydra_node.gateway.compute import download
from hydra_node.runner.sandboxed import opened_program, report_disk_errors


def check_fits() -> None:
    """Raise UnsupportedModelError if the job that is open in this sandbox needs more memory than a browser tab has."""
    profiler.plan_tab(opened_program())


def prepare_download() -> tuple[download.DownloadSummary, dict[str, NDArray[np.uint8]]]:
    """Build the files that browsers download for the job that is open in this sandbox.

    Returns:
        The two fields of a `Download`. The parts are NumPy arrays, because those leave a sandbox without a copy.
    """
    with report_disk_errors():
        prepared = download.prepare_download(opened_program())
    return prepared.summary, {name: np.frombuffer(part, np.uint8) for name, part in prepared.parts.items()}
