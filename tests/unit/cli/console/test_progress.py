"""Progress bars are shown only on a terminal."""

import asyncio
import io
from pathlib import Path

import pytest
from rich.console import Console

from hydra_node.cli.console.progress import download_progress, progress
from hydra_node.ipfs.blockstore.store import BlockStore


def shown(*, terminal: bool) -> str:
    screen = io.StringIO()
    with progress("adding photos", 2_000_000, Console(file=screen, force_terminal=terminal, width=100)) as done:
        done(500_000)
        done(1_500_000)
    return screen.getvalue()


def test_terminal_shows_progress() -> None:
    assert "adding photos" in shown(terminal=True)
    assert "2.0/2.0 MB" in shown(terminal=True)


def test_file_gets_no_progress_output() -> None:
    assert shown(terminal=False) == ""


def test_download_progress_propagates_errors(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with download_progress(BlockStore(tmp_path)):
            raise TimeoutError("nobody has it")

    with pytest.raises(TimeoutError, match="nobody has it"):
        asyncio.run(scenario())
