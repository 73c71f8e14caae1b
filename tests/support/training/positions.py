"""Bookkeeping on a sampler state that only tests need."""

from hydra_node.compute.data.sampler_state import Ranges, SamplerState, subtract_ranges


def trained_positions(state: SamplerState) -> Ranges:
    """Return the positions that were assigned, and neither await a retry nor were skipped."""
    waiting = [(retry.start, retry.stop) for retry in state.retries]
    skipped = [(skip.start, skip.stop) for skip in state.skipped]
    return tuple(subtract_ranges([(0, state.cursor)], waiting + skipped))
