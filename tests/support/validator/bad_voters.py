"""Validators that cut corners in their ballots."""

from dataclasses import replace

from hydra_node.chain.bindings.structs import Ballot
from hydra_validator.committee.agent import JobAgent
from hydra_validator.committee.judge import ProposedResult, VoteInputs

DEAD_CID = "bafyrei" + "a" * 52


class DeadEvidence(JobAgent):
    """Votes for the correct rewards with an evidence document that does not exist."""

    async def _ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        honest = await super()._ballot(inputs, contested)
        return replace(honest, result=replace(honest.result, evidence_cid=DEAD_CID))


class Lazy(JobAgent):
    """Votes as if it had guessed the correct result, and therefore has to guess the witness."""

    async def _ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        return replace(await super()._ballot(inputs, contested), witness=0)
