"""The contract functions and events that no later release may change, so that it can always get a user's funds out.

On a network of an older release, the commands `balance`, `claim`, `unstake` and `leave` work, and use nothing else.
None of these functions approves or transfers a token, so it is safe to call them on contracts whose code cannot be
verified. tests/unit/chain/test_frozen_abi.py records their signatures, and the formats that a claim needs from older
peers.
"""

FUNCTIONS = frozenset(
    {
        "HydraToken.balanceOf",
        "JobEscrow.claim",
        "JobEscrow.claimed",
        "JobEscrow.collect",
        "JobEscrow.job",
        "JobEscrow.ledger",
        "JobEscrow.owed",
        "Settlements.advance",
        "Settlements.isDue",
        "Settlements.round",
        "StakeManager.accountOf",
        "StakeManager.minValidatorStake",
        "StakeManager.requestWithdraw",
        "StakeManager.unbondSeconds",
        "StakeManager.withdraw",
        "SubmissionRegistry.settleBond",
        "TrainingRegistry.isBondReleasable",
        "TrainingRegistry.isReleasable",
        "TrainingRegistry.leave",
        "TrainingRegistry.minTrainerStake",
        "TrainingRegistry.release",
        "TrainingRegistry.releaseBond",
        "TrainingRegistry.stopWaiting",
        "TrainingRegistry.trainer",
    }
)

EVENTS = frozenset(
    {
        # Stake
        *("Allocated", "Released", "Slashed", "Staked", "WeightChanged", "WithdrawRequested", "Withdrawn"),
        # A job's phase
        *("AppealDecided", "CampaignOpened", "JobEnded", "JobOpened", "JobUpdated", "ResultProposed", "RoundFailed"),
        *("RoundSettled", "TrainingOpened", "VoteOpened", "VoteRescheduled"),
        # A wallet's part in a job
        *("Accepted", "Accused", "Appealed", "BallotCommitted", "BondSettled", "Claimed", "Collected", "Committed"),
        *("Expired", "Revealed", "Revoked", "TrainerJoined", "TrainerLeft"),
        # The peers that have the documents of rewards
        *("PeerAnnounced", "PeerBound"),
    }
)
