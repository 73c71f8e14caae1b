"""The state of a training job, as `hydra-node job show` prints it."""

import asyncio
from dataclasses import dataclass

from hydra_node.chain.bindings.events import Accused, RoundSettled, TrainingOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import WAITING_FOR_TRAINERS
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.events import Listener
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.accusation_outcome import outcome_of
from hydra_node.protocol.jobs.head import head_of
from hydra_node.protocol.jobs.pace import describe_best_effort
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.protocol.jobs.seats import occupancy_of
from hydra_node.roles.participant.computers import describe_computers, fetch_computers
from hydra_node.roles.participant.documents import FETCH_TIMEOUT, fetch_spec
from hydra_node.roles.participant.escrow import EscrowStatus, escrow_fields
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session


@dataclass(frozen=True, kw_only=True)
class JobStatus(EscrowStatus):
    """A training job's escrow, terms, progress and trainers. Steps are counted as on chain: one for each all-reduce.

    Attributes:
        launch: How often the committee has started the training.
        roster: The wallets that the current launch takes in.
        named_trainers: The only wallets that may join a closed job, or None if the job is open.
        trainers: The wallets that have or had a seat.
        seats: The most trainers that work at one time.
        seated: The wallets that have a seat.
        waiting: The wallets that wait for a seat. They need not be online.
        spec: What is trained and how, or None if no peer provides it.
        pay: Each trainer's `account` and `samples` in the latest final round, with an `explanation`.
        audits: A text on how much a host's validator replays or has replayed. None if the audit rate decides that.
    """

    rate_per_sample_wei: int
    min_stake_wei: int
    steps: int
    certified_steps: int
    certified_state: str | None
    launch: int
    roster: list[str]
    expelled: list[str]
    accusations: list[str]
    settled_rounds: int
    named_trainers: list[str] | None
    trainers: list[str]
    seats: int
    seated: list[str]
    waiting: list[str]
    spec: TrainingSpec | None
    pay: list[dict[str, object]]
    audits: str | None


def _latest_result(client: ChainClient, ipfs: IpfsClient, number: int) -> settlements.SettlementDocument:
    """Return the document of a job's latest final round, or an empty one. Raises HydraError if it cannot be read."""
    rounds = settlements.settled_rounds(client.history, number)
    return settlements.read(ipfs, rounds[-1], FETCH_TIMEOUT) if rounds else settlements.SettlementDocument([])


def job_status(session: Session, number: int) -> JobStatus:
    """Read a job's state from the chain, and its spec and pay from peers."""
    client = session.reader
    escrow = escrow_fields(client, number)
    if escrow["phase"] == WAITING_FOR_TRAINERS and (computers := fetch_computers(client.rpc)):
        escrow["phase"] = f"waiting for computers: {describe_computers(computers)}"
    terms = client.training.terms(number)
    head = head_of(client.history, number)
    accusations = client.history.find(Accused, job_id=number)
    (opened,) = client.history.find(TrainingOpened, job_id=number)
    trainers = list(enrollment_of(client, number).seated_in)
    occupancy = occupancy_of(client, number)

    async def fetch(_report: Listener) -> tuple[TrainingSpec | None, list[dict[str, object]], str]:
        async with WalletNode(session).ephemeral(client) as host:
            spec = await fetch_spec(client, host.ipfs, number)
            try:
                result = await asyncio.to_thread(_latest_result, client, host.ipfs, number)
                pay = [each.summary() | {"explanation": each.explain()} for each in result.trainers]
            except HydraError as error:
                result = None
                pay = [{"account": account.lower(), "explanation": str(error)} for account in trainers]
            return spec, pay, describe_best_effort(spec, client.deployment.chain_id, result) if spec else ""

    spec, pay, audits = session.run(fetch)
    return JobStatus(
        **escrow,
        rate_per_sample_wei=terms.rate_per_sample,
        min_stake_wei=terms.stake,
        steps=terms.steps,
        certified_steps=head.step,
        certified_state=head.state.hex() or None,
        launch=head.launch,
        roster=list(head.roster),
        expelled=sorted(head.expelled),
        accusations=[f"{each.number} {outcome_of(client.history, each)}" for each in accusations],
        settled_rounds=len(client.history.find(RoundSettled, job_id=number)),
        named_trainers=list(opened.trainers) or None,
        trainers=trainers,
        seats=occupancy.seats,
        seated=list(occupancy.seated),
        waiting=list(occupancy.waiting),
        spec=spec,
        pay=pay,
        audits=audits or None,
    )
