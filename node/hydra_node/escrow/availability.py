"""Warn a sponsor, before it pays, if the network seems to lack the validators or trainers for a job or campaign.

The chain shows who has staked, but not who is online, and a trainer may stake only when it joins. So a shortage is a
warning and never an error, and the absence of a warning promises nothing. A host knows more: its members tell it
whether they can train now.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts.projection import staked_wallets, validator_weights
from hydra_node.chain.enums import Role
from hydra_node.devnet import network_file, workers
from hydra_node.devnet.network import Devnet
from hydra_node.events import Notice, Topic
from hydra_node.networks.computers import UNCONFIRMED, count_trainers, describe_computers, fetch_computers
from hydra_node.protocol.terms import Offer
from hydra_node.session.session import Session
from hydra_node.system.terminal import pluralize


@dataclass(frozen=True, slots=True)
class TrainerDemand:
    """The trainers that a job needs in order to start.

    Attributes:
        trainers: The fewest trainers with which the job starts.
        stake: The stake that each of them needs, in wei.
        named: The addresses of the only trainers that may join. If it is empty, anybody may.
        takes_tabs: Whether the browser tabs that people lend to a host's page can be one of the trainers.
    """

    trainers: int
    stake: int
    named: Sequence[str] = ()
    takes_tabs: bool = False


NO_TRAINERS = TrainerDemand(trainers=0, stake=0)
"""The demand of a campaign, which needs only validators."""


@dataclass(frozen=True, slots=True)
class WorkerSupply:
    """The validators and trainers that a network could give to a job, judged by their stakes.

    Attributes:
        validators: The addresses that can be drawn to check the job.
        trainers: The addresses with enough stake. Stake in other jobs counts, because it is released when they end.
        stopped: The addresses of the workers of this machine's devnet that are not running.
        devnet_trainers: How many trainers this machine's devnet is set to run, or None on any other network.
    """

    validators: frozenset[str]
    trainers: frozenset[str]
    stopped: frozenset[str] = frozenset()
    devnet_trainers: int | None = None


def describe_shortages(demand: TrainerDemand, supply: WorkerSupply, currency: Currency) -> list[str]:
    """Compare the workers that a job needs with those that the network has, and return a line for each shortage.

    Each line ends with a remedy. The list is empty if nothing is missing.
    """
    is_own_devnet = supply.devnet_trainers is not None
    can_devnet_train = not demand.named and demand.stake <= workers.STAKE and demand.trainers <= workers.MAX_TRAINERS
    # One command serves every shortage, and stops none of the trainers that the devnet already has.
    trainers = max(supply.devnet_trainers or 0, demand.trainers if can_devnet_train else 0)
    start_workers = f"run: hydra-node devnet up --trainers {trainers}"

    shortages = []
    if not supply.validators:
        remedy = start_workers if is_own_devnet else "ask its operator for one, or see: hydra-validator run --help"
        shortages.append(f"this network has no validator; {remedy}")
    elif supply.validators & supply.stopped:  # it is still drawn, so other validators may lack a quorum
        shortages.append(f"the devnet's validator is not running; {start_workers}")
    if _count_trainers(demand, supply) >= demand.trainers:
        return shortages

    needed = pluralize(demand.trainers, "named trainer" if demand.named else "trainer")
    stake = currency.format(demand.stake, "up")
    problem = f"the job needs {needed} with a stake of {stake}, but found {_count_trainers(demand, supply)}"
    if is_own_devnet and can_devnet_train:
        remedy = start_workers
    elif is_own_devnet and not demand.named and demand.stake > workers.STAKE:
        remedy = f"the devnet's trainers stake {currency.format(workers.STAKE)}, so lower --min-stake or --reward"
    else:
        remedy = f'others may yet stake and join, with: hydra-node volunteer start --stake "{stake}"'
    return [*shortages, f"{problem}; {remedy}"]


def warn_if_unserved(session: Session, offer: Offer, demand: TrainerDemand) -> None:
    """Warn the sponsor if too few validators or trainers are there to start a job or campaign. This needs no wallet.

    The warning says how to get more of them, and which fees of the `offer` would be lost if the work never starts.
    """
    if session.host_key is not None:
        _warn_of_absent_computers(session, demand)
        return
    supply = _read_supply(session, demand)
    chain = session.reader
    currency = chain.currency
    shortages = describe_shortages(demand, supply, currency)
    if not shortages:
        return
    loss = f"the opening fee of {currency.format(chain.escrow.opening_fee(offer.reward), 'up')}"
    if (
        _count_trainers(demand, supply) < demand.trainers
    ):  # the contract pays a committee for the time that it has waited
        loss += f" and up to {currency.format(offer.validator_fee // 2, 'up')} for waiting validators"
    risk = f"the work may never start. You would lose {loss}; the rest is locked until you cancel or it expires"
    session.report(Notice("\n  ".join([f"warning: {risk}", *shortages]), Topic.UNSERVED))


def _warn_of_absent_computers(session: Session, demand: TrainerDemand) -> None:
    """Say who is paused or away, if a hosted network has too few trainers now. Its host always has a validator."""
    computers = fetch_computers(session.reader.rpc)
    if computers and count_trainers(computers, takes_tabs=demand.takes_tabs) < demand.trainers:
        needed = pluralize(demand.trainers, "computer") + (", or a person's browser tab" if demand.takes_tabs else "")
        text = f"warning: the job will wait until it has {needed}: {describe_computers(computers)}"
        if any(each.reason == UNCONFIRMED for each in computers):
            text += ". To confirm computers, the organizer opens the People page, or runs: hydra-node host confirm"
        session.report(Notice(text, Topic.UNSERVED))


def _count_trainers(demand: TrainerDemand, supply: WorkerSupply) -> int:
    available = supply.trainers - supply.stopped
    if demand.named:
        available = available.intersection(demand.named)
    return len(available)


def _read_supply(session: Session, demand: TrainerDemand) -> WorkerSupply:
    history = session.reader.history
    history.refresh()
    validators = frozenset(validator_weights(history))
    trainers = staked_wallets(history, Role.TRAINER, demand.stake) if demand.trainers else frozenset()
    folder = session.devnet_folder
    devnet = network_file.read(folder)
    if devnet is None or devnet.rpc != session.endpoint():
        return WorkerSupply(validators, trainers)
    return WorkerSupply(validators, trainers, workers.stopped_addresses(folder), Devnet(folder).trainers or 0)
