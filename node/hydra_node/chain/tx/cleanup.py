"""Local housekeeping that must not hide a transaction's outcome."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from hydra_node.errors import HydraError

log = logging.getLogger(__name__)


@contextmanager
def cleaning_up(warning: str) -> Iterator[None]:
    """Log `warning` if the block fails, because a caller who saw an error after a payment would pay again."""
    try:
        yield
    except (OSError, HydraError) as error:
        log.warning("%s: %s", warning, error)
