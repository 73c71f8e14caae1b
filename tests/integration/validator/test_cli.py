"""`hydra-validator run` reports invalid input in one line and exits with status 2."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.p2p.host import Host
from tests.support.validator.validators import World, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0)


async def test_missing_stake_is_reported_in_one_line(world: World) -> None:
    world.fund("validator-a")
    async with Host.start(world.folder / "host") as host:
        validator = world.validator("validator-a", str(host.address), "--stake", "")
        status = await asyncio.to_thread(validator.process.wait, 60)  # type: ignore[union-attr]  # just started
        assert status == 2
        lines = validator.errors().strip().splitlines()
        assert len(lines) == 1 and "no validator stake" in lines[0] and "--stake" in lines[0]


async def test_bad_input_is_one_line_and_exit_2(world: World) -> None:
    world.fund("validator-a")
    home = world.folder / "validator-a"
    wrong = world.folder / "wrong"
    wrong.write_text("not the password")
    for options, expected in (
        (("--rpc", "http://127.0.0.1:1"), "127.0.0.1:1"),
        (("--deployment", str(world.folder / "nowhere.json")), "nowhere.json"),
        (("--password-file", str(wrong)), "password"),
        (("--stake", "much"), "much"),
        (("--stake", "0 HYDRA"), "0 HYDRA"),
        ((), "not a peer ID"),
    ):
        (home / "errors.txt").unlink(missing_ok=True)
        validator = world.validator("validator-a", "/ip4/127.0.0.1/tcp/1/p2p/x", *options)
        assert await asyncio.to_thread(validator.process.wait, 60) == 2, validator.errors()  # type: ignore[union-attr]  # just started
        lines = validator.errors().strip().splitlines()
        assert len(lines) == 1 and expected in lines[0], lines
