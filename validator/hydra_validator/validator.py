"""One validator: its stake, its view of the chain, and its agents."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from hydra_node.campaigns.keys import KeyExchange
from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_validator.audit.agent import AuditAgent
from hydra_validator.audit.verify import verify
from hydra_validator.juror import Juror
from hydra_validator.rounds import ScoringAgent
from hydra_validator.watch import Report, Watch


class CannotValidateError(HydraError):
    """This wallet cannot be a validator."""


@dataclass(frozen=True, slots=True)
class ValidatorOptions:
    """What one validator does: `stake` is what shall be staked in all (wei; 0 leaves it as it is), `campaigns` those
    to score (none given: all), `adversary` a way to misbehave on a devnet, `cluster` the address of a Ray cluster to
    score on ("": this machine's cores)."""

    stake: int = 0
    campaigns: frozenset[int] = frozenset()
    adversary: str = ""
    cluster: str = ""


class Validator:
    """Scores and audits until cancelled."""

    def __init__(
        self, host: Host, client: ChainClient, secrets: SecretStore, options: ValidatorOptions, report: Report
    ) -> None:
        self._client = client
        self._options = options
        self._report = report
        self._ipfs = host.ipfs
        self._watch = Watch(client, report)
        self._exchange = KeyExchange(host, client)
        self._scoring = ScoringAgent(
            self._watch,
            host.ipfs,
            self._exchange,
            secrets,
            report,
            campaigns=options.campaigns,
            adversary=options.adversary,
            cluster=options.cluster,
        )
        self._audit = AuditAgent(self._watch, host.ipfs, report, adversary=options.adversary)
        self._juror = Juror(self._watch, self._holds, report)

    async def run(self) -> None:
        """Stake, then follow the chain. Raises CannotValidateError, and the errors of a chain that is not ours."""
        await asyncio.to_thread(self._stake)
        try:
            async with asyncio.TaskGroup() as group:
                for agent in (self._watch, self._scoring, self._audit, self._juror):
                    group.create_task(agent.run(), name=type(agent).__name__)
                group.create_task(self._exchange.follow_revocations(), name="revocations")
        except* HydraError as failed:
            raise failed.exceptions[0] from None

    async def _holds(self, job_id: int) -> bool | None:
        """Whether the newest result of a job is what this validator finds; None if too much is missing to tell."""
        if self._watch.first("CampaignOpened", "SubmissionRegistry", jobId=job_id):
            return await self._scoring.holds(job_id)
        found = await verify(self._client, self._ipfs, job_id, self._report)
        return True if found.holds else None if found.missing else False

    def _stake(self) -> None:
        client, wanted = self._client, self._options.stake
        present = client.stakes.stake_of(Role.VALIDATOR, client.address)
        missing = wanted - present
        if missing > 0:
            tokens = client.token.balance_of(client.address)
            if tokens < missing:
                raise CannotValidateError(
                    f"the wallet {client.address} holds {format_hydra(tokens)}",
                    expected=f"{format_hydra(missing)} to stake",
                    remedy="stake less, or ask whoever runs the network to send it more",
                )
            actions.stake(client, Role.VALIDATOR, missing)
            present = client.stakes.stake_of(Role.VALIDATOR, client.address)
            self._report("staked", f"{format_hydra(present)} at stake", {"stake_wei": present})
        if present == 0:
            raise CannotValidateError(
                f"{client.address} has nothing at stake as a validator", remedy='give --stake, such as "300 HYDRA"'
            )
