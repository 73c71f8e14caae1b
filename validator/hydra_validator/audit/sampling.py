"""Audit sampling, seeded by the block after each post so that trainers cannot predict it (decisions 0054, 0068)."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping

from hydra_node.chain.rpc.client import Rpc
from hydra_node.errors import HydraError
from hydra_node.training.config.deterrence import PERIOD_DRAWS


class NotDrawnYetError(HydraError):
    """The block that seeds a post's audit does not exist yet."""


def drawn(seeds: Iterable[bytes], step: int, peer: str, rate: float, *, of: str = "gradient") -> bool:
    """Return whether any seed selects this step and peer, each with probability `rate`. `of` is a domain separator."""
    return any(_uniform(seed, of, step, peer) < rate for seed in seeds)


def draw_post(seed: bytes, peer: str, earlier: int, samples: Mapping[int, int], rate: float) -> set[int]:
    """Draw from a pay period by weighted reservoir sampling, with replacement, and then up to the audit `rate`.

    Args:
        earlier: The period's samples before this post.
        samples: The post's samples by step, in ascending order.

    Returns:
        The drawn steps of the post.
    """
    picked, total = {}, earlier
    for step, count in samples.items():
        total += count
        for draw in range(PERIOD_DRAWS):
            if _uniform(seed, f"period/{draw}", step, peer) * total < count:
                picked[draw] = step
    rates = {step: _remaining_rate(rate, count / max(1, total)) for step, count in samples.items()}
    return {*picked.values(), *(step for step in samples if drawn([seed], step, peer, rates[step]))}


def _remaining_rate(rate: float, share: float) -> float:
    """Return the rate that raises the audit probability to `rate` for this `share` of a pay period."""
    missed = (1 - share) ** PERIOD_DRAWS
    return 1 - (1 - rate) / missed if missed > 1 - rate else 0.0


def block_after(rpc: Rpc, number: int) -> bytes:
    """Return the hash of block `number + 1`. Raises NotDrawnYetError."""
    block = rpc.request("eth_getBlockByNumber", hex(number + 1), False)
    if block is None:
        raise NotDrawnYetError(f"there is no block after {number} yet", remedy="wait until the chain has made one")
    return bytes.fromhex(str(block["hash"]).removeprefix("0x"))


def _uniform(seed: bytes, of: str, step: int, peer: str) -> float:
    """Return a number in [0, 1) that is independent for all arguments."""
    digest = hashlib.sha256(b"hydra-audit/2" + seed + f"{of}:{step}:{peer}".encode()).digest()
    return int.from_bytes(digest[:8], "big") / 2**64
