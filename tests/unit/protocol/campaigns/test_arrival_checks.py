"""A dishonest validator can give false advice, but cannot keep a sponsor from the checks of the others."""

from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from hydra_node.p2p.transport.frames import Message
from hydra_node.protocol.campaigns import arrival_checks
from hydra_node.protocol.campaigns.arrival_checks import CheckedItem, CheckedSubmission

HONEST, DISHONEST = Mock(), Mock()


def answer(submission: int, *item: object) -> bytes:
    return msgspec.msgpack.encode([{"id": submission, "items": [item]}])


async def fetch(dishonest: Any, count: int = 1) -> list[CheckedSubmission]:
    """Ask a validator that answers with the result of `dishonest`, and then an honest one."""

    async def request(peer: Mock, _protocol: str, body: bytes, **_: object) -> Message:
        first = msgspec.msgpack.decode(body)["submissions"][0]
        return Message(payload=answer(first, "") if peer is HONEST else await dishonest(first))

    batches = arrival_checks.fetch_checks(Mock(node=Mock(request=request)), [DISHONEST, HONEST], 1, range(count))
    return [check async for batch in batches for check in batch]


@pytest.mark.parametrize(
    "payload",
    [
        pytest.param(answer(0, "", 2**63), id="a number that SQLite cannot store"),
        pytest.param(answer(0, "lie", 0, None, 0)[:-1] + b"\x91" * 100_000 + b"\0", id="deep nesting"),
        pytest.param(msgspec.msgpack.encode([{"id": 0, "items": [["x" * 100]] * 100_000}]), id="ten megabytes"),
    ],
)
async def test_a_hostile_answer_is_ignored(payload: bytes) -> None:
    async def dishonest(_submission: int) -> bytes:
        return payload

    [check] = await fetch(dishonest)
    assert check.items[:2] == (CheckedItem(""),)


async def test_a_validator_that_trickles_its_checks_loses_its_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(return_value=0.0)

    async def dishonest(submission: int) -> bytes:
        clock.return_value += 0.4 * arrival_checks.TURN_SECONDS
        return answer(submission, "slow")

    monkeypatch.setattr(arrival_checks, "time", Mock(monotonic=clock))
    found = await fetch(dishonest, count=10)
    assert len(found) == 10 and sum(check.items[0].reason == "slow" for check in found) <= 3
