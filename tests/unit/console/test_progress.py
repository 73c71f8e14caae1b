"""Bars are for people at a terminal; files and programs get none."""

import asyncio
import io
from pathlib import Path

import pytest
from rich.console import Console

from hydra_node.console.progress import arriving, progress
from hydra_node.storage.blockstore.store import BlockStore


def shown(*, terminal: bool) -> str:
    screen = io.StringIO()
    with progress("adding photos", 2_000_000, Console(file=screen, force_terminal=terminal, width=100)) as done:
        done(500_000)
        done(1_500_000)
    return screen.getvalue()


def test_a_terminal_sees_what_is_done_of_how_much() -> None:
    assert "adding photos" in shown(terminal=True)
    assert "2.0/2.0 MB" in shown(terminal=True)


def test_a_file_gets_nothing() -> None:
    assert shown(terminal=False) == ""


def test_the_error_of_what_is_watched_comes_through(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with arriving(BlockStore(tmp_path)):
            raise TimeoutError("nobody has it")

    with pytest.raises(TimeoutError, match="nobody has it"):
        asyncio.run(scenario())
