"""What is audited follows from a block that nobody could know when they posted."""

from __future__ import annotations

from typing import Any

import pytest

from hydra_validator.audit.sampling import NotDrawnYetError, block_after, drawn


def test_the_seed_is_the_block_after_the_post() -> None:
    blocks = {"0x8": {"hash": "0x" + "ab" * 32}}

    class Chain:
        """Block 8 is the newest one."""

        def request(self, method: str, which: str, _whole: bool) -> dict[str, Any] | None:
            assert method == "eth_getBlockByNumber"
            return blocks.get(which)

    chain: Any = Chain()
    assert block_after(chain, 7) == b"\xab" * 32
    with pytest.raises(NotDrawnYetError, match="no block after 8"):
        block_after(chain, 8)


def test_who_posts_a_step_twice_is_drawn_by_both_seeds() -> None:
    def audited(*seeds: bytes) -> set[int]:
        return {step for step in range(2000) if drawn(seeds, step, "eve", 0.1)}

    assert audited(b"first", b"second") == audited(b"first") | audited(b"second")
    assert {step for step in range(2000) if drawn([b"first"], step, "eve", 0.1, of="sum")} != audited(b"first")
