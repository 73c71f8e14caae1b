"""The dispute agent: votes when this validator is on the jury and drives every dispute to resolution.

A juror recomputes the disputed result instead of trusting submitted evidence. It waits while data is missing; close
to the deadline it upholds any result that it could not disprove.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.enums import DisputeState
from hydra_node.chain.events.logs import Event
from hydra_node.errors import HydraError
from hydra_node.logs import bind_context
from hydra_validator.watch import Report, Watch

RETRY_SECONDS = 2.0
LAST_SECONDS = 30
"""Of the time to vote: whoever has not voted by its end loses stake."""
_NOT_YET = frozenset(
    {"WrongDisputeState", "AnswersOpen", "DrawPending", "AlreadyVoted", "VotesClosed", "VotesOpen", "NotJuror"}
)
"""What the chain says when another was faster, or the newest block was not the one that we saw."""


class Juror:
    """Follows the disputes of one deployment.

    `holds` says of a job whether its newest result is right; None if too much is missing to tell.
    """

    def __init__(self, watch: Watch, holds: Callable[[int], Awaitable[bool | None]], report: Report) -> None:
        self._watch = watch
        self._client = watch.client
        self._holds = holds
        self._report = report

    async def run(self) -> None:
        """Follow every dispute until cancelled; a failure in one never stops another."""
        seen: set[int] = set()
        async with asyncio.TaskGroup() as group:
            while True:
                challenged = await self._watch.until(lambda: self._unseen(seen), "a dispute")
                dispute_id = int(challenged.args["disputeId"])
                seen.add(dispute_id)
                group.create_task(self._follow(dispute_id, int(challenged.args["jobId"])), name=f"dispute {dispute_id}")

    def _unseen(self, seen: set[int]) -> Event | None:
        events = self._watch.find("Challenged", "DisputeManager")
        return next((event for event in events if int(event.args["disputeId"]) not in seen), None)

    async def _follow(self, dispute_id: int, job_id: int) -> None:
        bind_context(job=job_id, dispute=dispute_id)
        while self._watch.first("Resolved", "DisputeManager", disputeId=dispute_id) is None:
            try:
                await self._advance(dispute_id, job_id)
            except RevertedError as error:
                if error.error_name not in _NOT_YET:
                    self._report("dispute_failed", str(error), {"job": job_id, "dispute": dispute_id})
            except HydraError as error:
                self._report("dispute_failed", str(error), {"job": job_id, "dispute": dispute_id})
            await asyncio.sleep(RETRY_SECONDS)

    async def _advance(self, dispute_id: int, job_id: int) -> None:
        """Does what is due now, if anything is."""
        disputes, now = self._client.disputes, self._watch.now
        dispute = await asyncio.to_thread(disputes.dispute, dispute_id)
        if dispute.state == DisputeState.DRAWING:
            if int(dispute.defender, 16) or now >= dispute.answer_end:
                await asyncio.to_thread(disputes.seat, dispute_id)
        elif dispute.state == DisputeState.VOTING:
            if now >= dispute.vote_end or dispute.voted == dispute.jurors:
                await asyncio.to_thread(disputes.resolve, dispute_id)
            elif self._is_asked(dispute_id):
                holds = await self._holds(job_id)
                if holds is None and self._watch.now < dispute.vote_end - LAST_SECONDS:
                    return
                uphold = holds is not False
                await asyncio.to_thread(disputes.vote, dispute_id, uphold)
                shown = "not disproved" if holds is None else "valid" if holds else "invalid"
                fields = {"job": job_id, "dispute": dispute_id, "uphold": uphold}
                self._report("voted", f"job {job_id}: the disputed result is {shown}", fields)

    def _is_asked(self, dispute_id: int) -> bool:
        """Whether this validator is on the newest jury, and has not voted there."""
        me = self._client.address.lower()
        events = self._watch.all("JurySeated", "Voted")
        mine = [event for event in events if event.args["disputeId"] == dispute_id]
        seated = max((place for place, event in enumerate(mine) if event.name == "JurySeated"), default=None)
        if seated is None or me not in {juror.lower() for juror in mine[seated].args["jurors"]}:
            return False
        return not any(str(event.args["juror"]).lower() == me for event in mine[seated + 1 :])
