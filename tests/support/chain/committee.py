"""A committee of one validator that is driven by direct calls, for tests without a validator process."""

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import TrainerJoined
from hydra_node.chain.bindings.structs import Ballot, CampaignTerms, Certificate, JobTerms, Launch, Lot, Result, Seating
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.committee_moves import Move, move_digest
from hydra_node.chain.enums import Role, Stage
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.tx.transactions import Receipt

MAX_BLOCKS = 20
JOB = JobTerms(bytes(range(32)), "bafy", reward=20 * 10**18, validator_fee=10**18, duration=7200, window=600)
CAMPAIGN = CampaignTerms(
    price=10**17,
    max_items=10,
    max_submissions=64,
    bond=10**18,
    max_total_items=640,
    stranger_fee=10**17,
    invited_only=False,
)


def skip_time(client: ChainClient, seconds: int) -> None:
    client.rpc.request("evm_increaseTime", seconds)
    client.rpc.request("evm_mine")


def form_committee(validator: ChainClient, job_id: int) -> None:
    """Start a job. The validator stakes what it needs, and must hold two thirds of all validator stake."""
    committees, account = validator.committees, validator.stakes.account_of(Role.VALIDATOR, validator.address)
    needed = validator.escrow.job(job_id).reward * committees.collateral_percent() // 50
    if (missing := needed - account.active + account.allocated) > 0:
        actions.stake(validator, Role.VALIDATOR, max(missing, validator.stakes.view("minValidatorStake")))
        skip_time(validator, 1)
    for _ in range(MAX_BLOCKS):
        if committees.view("committee", job_id).total:
            break
        if not lifecycle.advance(validator, job_id):
            validator.rpc.request("evm_mine")
    committees.send("accept", job_id, committees.view("committee", job_id).draw)


def make_move(validator: ChainClient, job_id: int, move: Move) -> Receipt:
    """Sign a move as the whole committee, and send it."""
    _, _, link = validator.training.view("head", job_id)
    signatures = validator.sign_message(move_digest(validator.deployment, job_id, link, move))
    if isinstance(move, Certificate):
        return validator.training.certify(job_id, move, signatures)
    if isinstance(move, Seating):
        return validator.training.seat(job_id, move, signatures)
    return validator.training.restart(job_id, move, signatures)


def decide(validator: ChainClient, job_id: int, result: Result) -> None:
    """Wait for a round unless one is open, vote for `result` and tally. Without an appeal period, it is then final."""
    settlements, voting = validator.settlements, validator.voting
    lifecycle.advance(validator, job_id)
    if (latest := settlements.round(job_id)).stage == Stage.IDLE:
        opens_at = min(settlements.next_round_at(job_id), validator.escrow.job(job_id).work_end)
        skip_time(validator, max(0, opens_at - chain_time(validator.rpc)))
        if not lifecycle.advance(validator, job_id):
            settlements.send("openRound", job_id, latest.number + 1)
    vote_id, ballot, salt = settlements.round(job_id).vote_id, Ballot(result, 0, fault=False), bytes(32)
    voting.send("report", vote_id, b"")
    voting.send("commit", vote_id, voting.view("commitmentOf", vote_id, validator.address, ballot, salt))
    voting.send("reveal", vote_id, ballot, salt)
    lifecycle.advance(validator, job_id)


def begin_training(member: ChainClient, job_id: int) -> None:
    """As a committee's only member, seat everyone who has joined, and begin the first launch."""
    member.history.refresh()
    launch = Launch([event.trainer for event in member.history.find(TrainerJoined, job_id=job_id)], [], 0)
    make_move(member, job_id, Seating(launch.roster))
    make_move(member, job_id, launch)


def stranger_lot(commitment: bytes, item_count: int = CAMPAIGN.max_items) -> Lot:
    """Return what an uninvited contributor commits to."""
    return Lot(commitment, item_count, ZERO_ADDRESS, 0, 0, b"")
