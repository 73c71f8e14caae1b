"""A committee of one validator that is driven by direct calls, for tests without a validator process."""

from hydra_node.chain.bindings.structs import Ballot, CampaignTerms, JobTerms, Result
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role, Stage

MAX_BLOCKS = 20
JOB = JobTerms(bytes(range(32)), "bafy", reward=20 * 10**18, validator_fee=10**18, duration=7200, window=600)
CAMPAIGN = CampaignTerms(reveal_seconds=600, max_items=10, max_submissions=64, bond=10**18)


def skip_time(client: ChainClient, seconds: int) -> None:
    client.rpc.request("evm_increaseTime", seconds)
    client.rpc.request("evm_mine")


def form_committee(validator: ChainClient, job_id: int) -> None:
    """Start a job. The validator stakes what it needs, and must hold two thirds of all validator stake."""
    committees, account = validator.committees, validator.stakes.account_of(Role.VALIDATOR, validator.address)
    needed = validator.escrow.job(job_id).reward * committees.collateral_percent() // 50
    if (missing := needed - account.active + account.allocated) > 0:
        actions.stake(validator, Role.VALIDATOR, max(missing, validator.stakes.view("minValidatorStake")))
        skip_time(validator, validator.stakes.maturity_seconds() + 1)
    for _ in range(MAX_BLOCKS):
        if committees.view("committee", job_id).total:
            break
        if not lifecycle.advance(validator, job_id):
            validator.rpc.request("evm_mine")
    committees.send("accept", job_id, committees.view("committee", job_id).draw)


def decide(validator: ChainClient, job_id: int, result: Result) -> None:
    """Open a round unless one is open, vote for `result` and tally. It is final at once without an appeal period."""
    settlements, voting = validator.settlements, validator.voting
    lifecycle.advance(validator, job_id)
    if (latest := settlements.round(job_id)).stage == Stage.IDLE:
        settlements.send("openRound", job_id, latest.number + 1)
    vote_id, ballot, salt = settlements.round(job_id).vote_id, Ballot(result, 0, fault=False), bytes(32)
    voting.send("report", vote_id, b"")
    voting.send("commit", vote_id, voting.view("commitmentOf", vote_id, validator.address, ballot, salt))
    voting.send("reveal", vote_id, ballot, salt)
    lifecycle.advance(validator, job_id)
