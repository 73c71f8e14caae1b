"""Byzantine validators, used by tests and devnets to show that misbehavior is detected and unprofitable."""

import asyncio
from dataclasses import replace
from typing import Any

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.structs import Campaign
from hydra_node.chain.events.logs import Event
from hydra_node.chain.rewards.tree import Reward, RewardTree
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.errors import HydraError
from hydra_node.jobs.job import Job
from hydra_node.storage.ipld.cid import Cid
from hydra_validator.audit.agent import JobAudit
from hydra_validator.audit.findings import Findings
from hydra_validator.audit.settlement import Settlement
from hydra_validator.audit.windows import Window
from hydra_validator.rounds import ScoringAgent
from hydra_validator.validator import Validator


class CopyCommitment(ScoringAgent):
    """A scorer that copies another validator's commitment, which it then cannot reveal."""

    async def _vote(self, job: int, campaign: Campaign, round_id: int, opened: Event) -> None:
        me, quality = self._client.address.lower(), self._client.quality

        def others(name: str) -> Event | None:
            return _first_by_other(self._watch.find(name, "QualityRounds", roundId=round_id), me)

        committed = self._watch.find("Committed", "QualityRounds", roundId=round_id)
        if not any(str(event.args["validator"]).lower() == me for event in committed):
            victim = await self._watch.until(lambda: others("Committed"), "a commitment", int(opened.args["commitEnd"]))
            await asyncio.to_thread(quality.commit, round_id, bytes(victim.args["commitment"]))
            self._report("committed", f"campaign {job}: copied a commitment", {"job": job, "round": round_id})
        shown = await self._watch.until(lambda: others("Revealed"), "a reveal", int(opened.args["revealEnd"]))
        vote = (bytes(shown.args["root"]), int(shown.args["total"]), str(shown.args["evidenceCid"]))
        try:
            await asyncio.to_thread(quality.reveal, round_id, *vote, SecretStore.new_salt())
        except RevertedError as error:
            self._report("reveal_refused", str(error), {"job": job, "round": round_id, "error": error.error_name})


class BelieveTrainers(JobAudit):
    """A lazy auditor that recomputes no gradient and accepts all work."""

    async def _load_job(self) -> Job:
        job = await super()._load_job()
        job.task.spec = job.spec.model_copy(update={"audit_rate": 0.0})
        return job


class FalseVerdict(JobAudit):
    """An auditor that accuses every trainer and assigns their rewards to itself."""

    async def _settlement(self, job: Job, rounds: list[Window], findings: Findings) -> Settlement:
        honest = await super()._settlement(job, rounds, findings)
        reward = Reward(self._client.address.lower(), honest.tree.total, bytes(32))
        trainers = tuple(str(entry["account"]) for entry in honest.document["trainers"])
        return _forge(honest, [reward], trainers, last=honest.last)


class SignAnything(JobAudit):
    """An auditor that repeats the first attestation of another validator without checking it."""

    async def _settlement(self, job: Job, rounds: list[Window], findings: Findings) -> Settlement:
        honest = await super()._settlement(job, rounds, findings)

        def attestation() -> Event | None:
            events = self._watch.find("Attested", "TrainingRegistry", jobId=self._job_id, round=honest.round_number)
            return _first_by_other(events, self._client.address)

        other = await self._watch.until(attestation, "an attestation")
        document: Any = await asyncio.to_thread(self._ipfs.get_node, Cid.parse(str(other.args["evidenceCid"])))
        rewards = [Reward(leaf["account"], int(leaf["cumulative"]), leaf["evidence"]) for leaf in document["leaves"]]
        return _forge(honest, rewards, tuple(document["cheats"]), last=document["last"])


ADVERSARIES: dict[str, tuple[type[ScoringAgent], type[JobAudit]]] = {
    "copy-commitment": (CopyCommitment, JobAudit),
    "believe-trainers": (ScoringAgent, BelieveTrainers),
    "false-verdict": (ScoringAgent, FalseVerdict),
    "sign-anything": (ScoringAgent, SignAnything),
}


def validator_class(name: str) -> type[Validator]:
    """Return the validator that `hydra-validator run --adversary name` runs."""
    if name not in ADVERSARIES:
        raise HydraError(f"unknown adversary {name!r}", expected=f"one of {', '.join(ADVERSARIES)}")

    class ByzantineValidator(Validator):
        _scoring_class, _audit_class = ADVERSARIES[name]

    return ByzantineValidator


def _first_by_other(events: list[Event], me: str) -> Event | None:
    return next((event for event in events if str(event.args["validator"]).lower() != me.lower()), None)


def _forge(honest: Settlement, rewards: list[Reward], cheats: tuple[str, ...], *, last: bool) -> Settlement:
    tree = RewardTree(honest.tree.job_id, rewards)
    forged = {"cheats": list(cheats), "leaves": tree.leaves(), "total": str(tree.total), "last": last}
    return replace(honest, tree=tree, cheats=cheats, last=last, document={**honest.document, **forged})
