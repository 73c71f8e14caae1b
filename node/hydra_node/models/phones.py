"""Defaults and time estimates for jobs that are partly computed in browsers, on phones or on laptops.

Browsers work for a *gateway*, a trainer that hands micro-batches out to them and does not wait for late results. A
browser downloads the trainable weights in every step, and uploads a gradient of the same size for every micro-batch. So
a job needs few trainable weights, and steps that outlast one such round trip.
"""

import math
from datetime import timedelta

from rich.filesize import decimal

from hydra_node.compute.spec import TrainingSpec

MIN_BATCH = 256  # even if a small dataset then takes more epochs
AMPLE_SHARE = 2048  # samples for each trainer, which make about 64 micro-batches of short texts
MIN_MICRO_BATCHES = 16  # in one trainer's share of a step
LORA_RANK = 4  # at which a phone uploads about as fast as it computes
OVERHEAD_TOKENS = 64  # charged for each micro-batch, so that few are small


# Measured figures for the laptops that a group lends to a speech job.
LAPTOPS = 4
LAPTOP_SPEED = 0.8  # of a tab with four threads, against one core of the sponsor's machine
SHARED_LINK_SPEED = 100e6 / 8  # bytes per second, which reach the gateway from all tabs together


def max_rows(share: float) -> int:
    """Return the most samples in a micro-batch of a job that browsers help to train.

    A trainer hands its micro-batches out to browsers, so they must be small enough that each step has MIN_MICRO_BATCHES
    of them. `share` is the number of samples that one trainer computes in an optimizer step.
    """
    return max(1, int(share / MIN_MICRO_BATCHES))


def speed_with_tabs(spec: TrainingSpec, samples_per_s: float, tabs: int) -> float:
    """Estimate how many clips per second a speech job trains on if that many browser `tabs` on laptops help.

    `samples_per_s` is the speed of one core, on which the gateway that serves the tabs computes too. A tab uploads a
    whole gradient for each clip, so with short clips the Wi-Fi limits the tabs before their processors do.
    """
    return samples_per_s + min(tabs * LAPTOP_SPEED * samples_per_s, SHARED_LINK_SPEED / (4 * spec.parameters))


def describe_tabs(spec: TrainingSpec, samples_per_s: float, tab_bytes: float) -> str:
    """Tell a sponsor whether browser tabs can train a speech job, and how long a few laptops would take.

    Args:
        spec: The job.
        samples_per_s: The speed of one core.
        tab_bytes: The memory that a tab needs, or infinity if no browser has that much.
    """
    if tab_bytes == math.inf:
        return "this model is too large for a browser tab, so trainers must install Hydra; a smaller --model fits"
    upload_bytes = 4 * spec.parameters
    duration = timedelta(seconds=round(spec.steps * spec.global_batch / speed_with_tabs(spec, samples_per_s, LAPTOPS)))
    return (
        f"about {duration} with {LAPTOPS} laptops' browser tabs on a fast Wi-Fi; "
        f"each needs {tab_bytes / 1e9:.1f} GB of memory, and uploads {decimal(upload_bytes)} per clip"
    )
