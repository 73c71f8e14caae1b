"""A juror votes against a result only if it has shown that it is wrong."""

from types import SimpleNamespace
from typing import cast

import pytest

from hydra_node.chain.enums import DisputeState
from hydra_validator.juror import VOTE_MARGIN_SECONDS, Juror
from hydra_validator.watch import Watch

ME = "0xAb"
VOTE_END = 1000


@pytest.mark.parametrize(
    ("holds", "now", "voted"),
    [
        (True, 1, [True]),
        (False, 1, [False]),
        (None, VOTE_END - VOTE_MARGIN_SECONDS - 1, []),
        (None, VOTE_END - VOTE_MARGIN_SECONDS, [True]),
    ],
    ids=["right", "wrong", "waits while something is missing", "not shown to be wrong"],
)
async def test_what_a_juror_says(holds: bool | None, now: int, voted: list[bool]) -> None:
    votes: list[bool] = []
    dispute = SimpleNamespace(state=DisputeState.VOTING, vote_end=VOTE_END, voted=0, jurors=3)
    disputes = SimpleNamespace(dispute=lambda _: dispute, vote=lambda _, uphold: votes.append(uphold))
    seated = SimpleNamespace(name="JurySeated", args={"disputeId": 7, "jurors": [ME]})
    client = SimpleNamespace(address=ME, disputes=disputes)
    watch = SimpleNamespace(client=client, now=now, all=lambda *_: [seated])

    async def judge(_job: int) -> bool | None:
        return holds

    juror = Juror(cast(Watch, watch), judge, lambda *_: None)
    await juror._advance(7, 1)
    assert votes == voted
