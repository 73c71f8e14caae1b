"""Validators that copy a vote or forge a result."""

import asyncio
from dataclasses import replace
from typing import Annotated, Any

import typer

import hydra_validator
from examples.demo import program
from examples.demo.adversaries.devnet import open_client
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import (
    Accepted,
    BallotCommitted,
    BallotRevealed,
    Reported,
    ResultProposed,
    TrainerJoined,
    VoteOpened,
)
from hydra_node.chain.bindings.structs import Ballot
from hydra_node.chain.rewards import Reward, RewardTree
from hydra_node.errors import HydraError
from hydra_node.events import Event, Notice
from hydra_node.ipfs.ipld.cid import Cid
from hydra_validator.committee.agent import JobAgent
from hydra_validator.committee.judge import ProposedResult, VoteInputs
from hydra_validator.events import ValidatorTopic


class RevealRefused(Event, frozen=True):
    """The contract has rejected a ballot with this `error`."""

    error: str


class CopyCommitment(JobAgent):
    """Copies another validator's commitment, which it then cannot reveal."""

    async def _commit(self, opened: VoteOpened) -> None:
        vote_id = opened.vote_id
        for other in self._history.find(BallotCommitted, vote_id=vote_id)[:1]:
            if await self._send(self._client.voting, "commit", vote_id, other.commitment):
                self._notify(Notice("copied a commitment", ValidatorTopic.COMMITTED), opened)

    async def _reveal(self, opened: VoteOpened) -> None:
        vote_id = opened.vote_id
        for other in self._history.find(BallotRevealed, vote_id=vote_id)[:1]:
            try:
                await self._send(self._client.voting, "reveal", vote_id, other.ballot, bytes(32))
            except RevertedError as error:
                self._notify_once(RevealRefused(str(error), error.error_name), opened)

    async def _review(self, proposed: ResultProposed) -> None:
        """Check nothing."""


class FreeRide(CopyCommitment):
    """Computes nothing at all: it waits for the other members, and then repeats what they have said."""

    async def _assess(self) -> float:
        await self._watch.until(lambda: self._judge.job.started_at)
        return 0.0

    async def _follow(self) -> None:
        """Fetch and replay nothing."""

    async def _report_holdings(self, opened: VoteOpened) -> None:
        reports = self._history.find(Reported, vote_id=opened.vote_id)
        if len(reports) == self._other_members:
            await self._send(self._client.voting, "report", opened.vote_id, reports[0].holdings)

    async def _commit(self, opened: VoteOpened) -> None:
        if len(self._history.find(BallotCommitted, vote_id=opened.vote_id)) == self._other_members:
            await super()._commit(opened)

    @property
    def _other_members(self) -> int:
        return len(self._find(Accepted)) - 1


class FalseResult(JobAgent):
    """Awards all rewards to itself and accuses every trainer."""

    async def _ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        honest = await super()._ballot(inputs, None)
        ipfs = self._judge.services.host.ipfs
        tree = RewardTree(
            self._job_id, [Reward(self._me.lower(), self._judge.job.reward - self._judge.job.validator_fee, bytes(32))]
        )
        document: Any = await asyncio.to_thread(ipfs.get_node, Cid.parse(honest.result.evidence_cid))
        document.update(leaves=tree.leaves(), total=str(tree.total))
        cid = await asyncio.to_thread(ipfs.put_node, document)
        accused = [int(event.trainer, 16) for event in self._find(TrainerJoined)]
        forged = replace(honest.result, root=tree.root, total=tree.total, penalties=accused, evidence_cid=str(cid))
        return replace(honest, result=forged)


ADVERSARIES = {"copy-commitment": CopyCommitment, "free-ride": FreeRide, "false-result": FalseResult}


def validator_class(name: str) -> type[JobAgent]:
    """Return the agent that plays an attack. Raises HydraError."""
    if name not in ADVERSARIES:
        raise HydraError(f"unknown adversary {name!r}", expected=f"one of {', '.join(ADVERSARIES)}")
    return ADVERSARIES[name]


def main(
    attack: Annotated[str, typer.Argument(help=" or ".join(ADVERSARIES))],
    stake: Annotated[str, typer.Option(help="Top up the validator stake to this amount.")] = "",
    as_json: program.AsJson = False,
) -> None:
    """Validate on a devnet until stopped, and cheat in every job."""
    agent_class = validator_class(attack)
    client = open_client(as_json=as_json)
    hydra_validator.run(client, stake=stake, agent_class=agent_class).wait()


if __name__ == "__main__":
    program.start(main)
