"""What a validator tells its operator, beyond the events of `hydra_node.events`."""

from enum import StrEnum, auto

from hydra_node.events import Event


class ValidatorTopic(StrEnum):
    """What a validator's `Notice` is about."""

    # The validator
    CLEANUP_FAILED = auto()
    MACHINE_TOO_SMALL = auto()
    MATURED = auto()
    NOT_ANNOUNCED = auto()
    RENEWED = auto()
    RETRYING = auto()
    SLASHED = auto()
    # A job
    ACCEPTED = auto()
    ACCUSATION_DELAYED = auto()
    DECLINED = auto()
    DRAWN = auto()
    INPUT_MISSING = auto()
    MOVE_FAILED = auto()
    RESULT_NOT_KEPT = auto()
    SCORING_FAILED = auto()
    # A round
    ABSTAINED = auto()
    APPEAL_SKIPPED = auto()
    BALLOT_LOST = auto()
    COMMITTED = auto()
    NO_WITNESS = auto()
    REPORTED = auto()
    ROUND_FAILED = auto()


class ValidatorStarted(Event, frozen=True):
    """The validator with the wallet `address` is online, as the `peer` at the multiaddr `listen`."""

    address: str
    peer: str
    listen: str


class StakeReady(Event, frozen=True, tag="staked"):
    """The validator has this stake in all, and takes part in the draws once it has matured."""

    stake_wei: int


class StepRefused(Event, frozen=True):
    """A step is invalid, so this member will not certify it."""

    step: int


class StepsSkipped(Event, frozen=True):
    """This member could not draw from the certified steps from `first` to before `stop`."""

    first: int
    stop: int


class Replayed(Event, frozen=True):
    """One contribution to a step, or the `whole` step, was replayed."""

    step: int
    samples: int
    whole: bool
    seconds: float


class Convicted(Event, frozen=True):
    """A replay has refuted what the wallet `trainer` signed."""

    step: int
    trainer: str


class AccusationJudged(Event, frozen=True, tag="judged"):
    """This member has replayed an accusation, which convicts these wallets."""

    culprits: list[str]


class HeadCertified(Event, frozen=True, tag="certified"):
    """The committee has certified `steps` steps in all."""

    steps: int


class HeadRestarted(Event, frozen=True, tag="restarted"):
    """The committee has begun a `launch` with the trainers in `roster`."""

    launch: int
    roster: list[str]
    expelled: list[str]


class SeatsAssigned(Event, frozen=True):
    """The committee has given a job's seats to these `trainers`."""

    trainers: list[str]


class Audited(Event, frozen=True):
    """The result of a training job's round was computed."""

    steps: int
    penalties: int


class SubmissionRefused(Event, frozen=True):
    """Nothing of a submission is accepted."""

    reason: str


class CampaignScored(Event, frozen=True, tag="scored"):
    """A campaign's result was computed: the Merkle `root` of its rewards, their sum, and the CID of its `report`."""

    root: str
    total_wei: int
    report: str


class VoteRevealed(Event, frozen=True, tag="revealed"):
    """This validator has revealed its ballot."""

    root: str
    total_wei: int


class Checked(Event, frozen=True):
    """A result that this validator did not back was recomputed. `check` names the `Opinion`."""

    check: str


class RoundFinal(Event, frozen=True, tag="round_settled"):
    """A round's result is final. No round follows the `last`."""

    last: bool


class ModelKept(Event, frozen=True):
    """This validator serves a job's model until `until_at`."""

    cid: str
    until_at: int | None


class ResultChecked(Event, frozen=True, tag="settlement"):
    """A job's result was recomputed on request. `root` and `total_wei` come from the result on chain."""

    holds: bool
    warrants_appeal: bool
    check: str
    root: str
    total_wei: int
