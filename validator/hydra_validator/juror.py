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
VOTE_MARGIN_SECONDS = 30
"""Stop waiting for missing data this long before the deadline, since a juror that does not vote is slashed."""
_TRANSIENT_REVERTS = frozenset(
    {"WrongDisputeState", "AnswersOpen", "DrawPending", "AlreadyVoted", "VotesClosed", "VotesOpen", "NotJuror"}
)
"""Reverts caused by a lost race or a stale view of the chain."""


class Juror:
    """Follows the disputes of one deployment.

    `holds(job_id)` returns whether a job's latest result is valid, or None if the data is unavailable.
    """

    def __init__(self, watch: Watch, holds: Callable[[int], Awaitable[bool | None]], report: Report) -> None:
        self._watch = watch
        self._client = watch.client
        self._holds = holds
        self._report = report

    async def run(self) -> None:
        """Follow all disputes until canceled. A failure in one does not affect the others."""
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
                if error.error_name not in _TRANSIENT_REVERTS:
                    self._report("dispute_failed", str(error), {"job": job_id, "dispute": dispute_id})
            except HydraError as error:
                self._report("dispute_failed", str(error), {"job": job_id, "dispute": dispute_id})
            await asyncio.sleep(RETRY_SECONDS)

    async def _advance(self, dispute_id: int, job_id: int) -> None:
        """Send the dispute's next transaction, if one is due."""
        disputes, now = self._client.disputes, self._watch.now
        dispute = await asyncio.to_thread(disputes.dispute, dispute_id)
        if dispute.state == DisputeState.DRAWING:
            if int(dispute.defender, 16) or now >= dispute.answer_end:
                await asyncio.to_thread(disputes.seat, dispute_id)
        elif dispute.state == DisputeState.VOTING:
            if now >= dispute.vote_end or dispute.voted == dispute.jurors:
                await asyncio.to_thread(disputes.resolve, dispute_id)
            elif self._must_vote(dispute_id):
                holds = await self._check(job_id, dispute.vote_end - now)
                if holds is None and self._watch.now < dispute.vote_end - VOTE_MARGIN_SECONDS:
                    return
                uphold = holds is not False
                await asyncio.to_thread(disputes.vote, dispute_id, uphold)
                shown = "not disproved" if holds is None else "valid" if holds else "invalid"
                fields = {"job": job_id, "dispute": dispute_id, "uphold": uphold}
                self._report("voted", f"job {job_id}: the disputed result is {shown}", fields)

    async def _check(self, job_id: int, seconds_left: int) -> bool | None:
        """Recompute a result. A local error or a slow transfer must not cost this juror its vote, and so its stake."""
        try:
            async with asyncio.timeout(seconds_left - min(VOTE_MARGIN_SECONDS, seconds_left / 4)):
                return await self._holds(job_id)
        except Exception as error:  # noqa: BLE001  reported, and retried while time remains
            self._report("dispute_failed", f"job {job_id}: could not check the result: {error!r}", {"job": job_id})
            return None

    def _must_vote(self, dispute_id: int) -> bool:
        """Return whether this validator is on the latest jury and has not voted yet."""
        me = self._client.address.lower()
        events = self._watch.all("JurySeated", "Voted")
        mine = [event for event in events if event.args["disputeId"] == dispute_id]
        seated = max((place for place, event in enumerate(mine) if event.name == "JurySeated"), default=None)
        if seated is None or me not in {juror.lower() for juror in mine[seated].args["jurors"]}:
            return False
        return not any(str(event.args["juror"]).lower() == me for event in mine[seated + 1 :])
