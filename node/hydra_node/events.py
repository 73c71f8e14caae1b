"""What Hydra tells its user while it works. The terminal, `--json` and the Python API all show these events.

    for event in job.watch():
        match event:
            case events.Progress(steps=steps): ...
            case events.Refunded(amount_wei=wei): ...

A field's suffix gives its unit: `_wei` is the token's smallest unit, and `_at` is a Unix time on the chain's clock.
"""

import json
import re
from collections.abc import Callable
from enum import StrEnum, auto
from typing import Any

import msgspec

from hydra_node.errors import printable


def _snake_case(class_name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", class_name).lower()


class _Subject(msgspec.Struct, frozen=True, kw_only=True, tag_field="event", tag=_snake_case):
    job: int | None = None
    round: int | None = None
    submission: int | None = None


class Event(_Subject, frozen=True):
    """Something that has happened. `print(event)` shows its message.

    Attributes:
        message: A sentence for people. It is empty if the event is too frequent to print, and may quote strangers.
        job: The number of the job or campaign that the event concerns, if any.
        round: The number of the voting round that the event concerns, if any.
        submission: The number of the submission that the event concerns, if any.
    """

    message: str

    @property
    def kind(self) -> str:
        """The event's name in JSON, such as "job_created"."""
        return str(self.__struct_config__.tag)

    def fields(self) -> dict[str, Any]:
        """Return the fields by name, without the subjects that the event does not have."""
        values = msgspec.structs.asdict(self)
        return {
            name: each for name, each in values.items() if each is not None or name not in _Subject.__struct_fields__
        }

    def to_json(self) -> str:
        """Return the line that `--json` prints."""
        return json.dumps({"event": self.kind, **msgspec.to_builtins(self.fields(), enc_hook=str)})

    def __str__(self) -> str:
        return printable(self.message)


Listener = Callable[[Event], object]
"""Receives events. It may be called from any thread, and the work waits for it."""


class Topic(StrEnum):
    """What a `Notice` is about."""

    # Anybody
    CHAIN_UNAVAILABLE = auto()
    CLAIM_REFUSED = auto()
    DELAYED = auto()  # a failure is tried again until it has passed
    DISK_FULL = auto()
    INTERRUPTED = auto()
    NOTHING_TO_CLAIM = auto()
    REPLICATED = auto()  # validators hold the data, so its owner may go offline
    # A sponsor
    COLUMN_PUBLISHED = auto()
    ITEMS_FLAGGED = auto()
    ITEMS_LEFT_OUT = auto()
    ITEMS_WITHDRAWN = auto()
    WITHDRAWALS_UNKNOWN = auto()
    KEEP_RUNNING = auto()
    MODEL_NOT_PINNED = auto()
    NOT_EVALUATED = auto()
    NOT_MODERATED = auto()
    READS_PADDING = auto()
    ROUNDED_WEIGHTS = auto()
    SENSITIVE_TO_ROUNDING = auto()
    SHORT_DURATION = auto()
    SHORT_WINDOW = auto()
    STAKE_TOO_HIGH = auto()
    TEST_SET = auto()
    UNSERVED = auto()  # too few validators or trainers for a job or campaign that is about to be opened
    UNUSUAL_SCALE = auto()
    # A contributor
    FORGOTTEN = auto()  # a submission was revoked, and its data was deleted on this machine
    SUBMISSION_REVEALED = "revealed"  # validators can now fetch the data
    # A trainer
    AWAITING_COMMITTEE = auto()
    AWAITING_SEAT = auto()
    SEATED = auto()
    MOVED_ON = auto()
    AWAITING_SETTLEMENT = auto()
    BANNED = auto()
    BENCHMARK = auto()  # this machine's speed on a job's model
    LIAR_TRACED = auto()  # a gateway has found the browser that got it convicted
    EXPELLED = auto()
    FETCHING = auto()  # a job's model and data are being downloaded
    HANDOVER_FAILED = auto()
    JOB_EXPIRED = auto()
    JOB_FAILED = auto()
    LEAVE_FAILED = auto()
    LEFT = auto()
    LOW_SHARE = auto()  # the trainer contributes far fewer samples to each step than an equal share
    PASSED_OVER = auto()
    PAUSED = auto()
    PREFETCHED = auto()
    RESUMED = auto()
    SETTLEMENT_UNAVAILABLE = auto()
    WAITING = auto()
    WORK_OMITTED = auto()  # the swarm has left out so many of this trainer's samples that it pauses
    # Whoever verifies a job
    INVALID_CERTIFICATE = auto()
    NOBODY_TO_ACCUSE = auto()
    REPLAYING = "progress"
    # Of `TokensMoved`
    APPEALED = auto()  # paid for a jury to repeat a round
    CLAIMED = auto()  # the reward for work or data has reached the wallet
    COLLECTED = auto()  # fees, refunds and bonds have reached the wallet
    GAS_SENT = auto()  # the amount is in the chain's native coin
    RELEASED = auto()  # stake that jobs or accusations had allocated is free again
    SENT = auto()
    STAKED = auto()
    WITHDRAWN = auto()  # unbonded stake has returned to the wallet
    # Of a `Deadline`
    CANCELED = auto()  # the sponsor has canceled a job, whose work is paid until then
    PROPOSED = auto()  # a campaign's scores can be appealed until then
    RESULT_ADVERSE = auto()  # a result that slashes or underpays this trainer can be appealed until then
    WAITING_FOR_COMMITTEE = auto()  # validators can accept the job until then
    # Of `DatasetStored`
    DATASET_BUILT = "dataset"  # the items that a campaign's review keeps, together with its reference
    DATASET_CREATED = "created"  # imported from local data
    DATASET_EXPORTED = "pulled"  # written to a file or folder


class Notice(Event, frozen=True):
    """A change or a warning. Its `kind` is its `topic`, and subclasses add figures."""

    topic: StrEnum

    @property
    def kind(self) -> str:
        return self.topic.value


class TokensMoved(Notice, frozen=True):
    """The wallet has paid, received, staked or freed `amount_wei`, as the `topic` says."""

    amount_wei: int


class Deadline(Notice, frozen=True):
    """Something is possible until `until_at`, such as an appeal. The `topic` says what."""

    until_at: int


class DatasetStored(Notice, frozen=True):
    """This machine has the dataset `cid` with this many `items`. The `topic` says how it came about."""

    cid: str
    items: int


class Note(Event, frozen=True):
    """A remark for people, such as which columns were read. `--json` prints it to stderr, as plain text."""


class Busy(Event, frozen=True):
    """A slow stage has begun, which lasts until the next event. A terminal shows a spinner for it."""


def show(event: Event) -> None:
    """Print an event's message, if it has one. Pass this as `on_event` to see what the command line would print."""
    if event.message:
        print(event, flush=True)  # noqa: T201  the caller asked for printing


# Tokens


class Unstaking(Event, frozen=True):
    """Stake has begun to unbond, and can be withdrawn from `ready_at` on."""

    amount_wei: int
    role: str
    ready_at: int


class Pending(Event, frozen=True):
    """A result that may pay this wallet becomes final at `final_at`, unless it is appealed."""

    final_at: int


class Locked(Event, frozen=True):
    """The contracts hold something for this wallet, until `until_at` at the latest if that is known."""

    until_at: int | None


class Departure(Event, frozen=True):
    """`leave` has done what it can for now. Once nothing is `locked`, the wallet has everything back."""

    locked: list[Locked]
    tokens_wei: int


# The node


class Serving(Event, frozen=True):
    """The wallet's node serves peers at the multiaddr `address`."""

    address: str
    data_dir: str


class InBackground(Event, frozen=True):
    """The process `pid` has taken over the wallet's duties, and exits when none is left."""

    pid: int


# Sponsors


class Planning(Event, frozen=True, tag="note"):
    """What was inferred or changed on the way to a `Plan`, such as the task or the truncated samples."""


class Plan(Event, frozen=True, kw_only=True):
    """What a training job would train, take and cost. `print` shows all of it.

    Without a network or a reward, the terms are None. For a local run, so are the times, traffic and disk of a swarm.

    Attributes:
        spec: The training spec, as JSON values.
        first_gradient: The digest of the first gradient, which is the same on every machine.
        gradient_check: The result of the comparison with PyTorch, with the `distance` between the gradients.
        samples_per_s: The speed of one core of this machine, on which the times rest.
        preview: The validation scores of the model at the `start` and of a scikit-learn `baseline`, if measured.
        rate_wei: The pay for each certified sample.
        cost_wei: What the sponsor spends if the job completes, with all fees.
        stake_wei: What each trainer must stake.
        fee_wei: The validators' part of the reward.
        audit_overhead: What the validators will compute, as a share of what the trainers do.
        lan_seconds: The training time on a LAN; `slow_link_seconds` is that on the slowest links of the spec.
    """

    spec: dict[str, Any]
    first_gradient: str
    gradient_check: dict[str, Any]
    train_samples: int
    validation_samples: int
    micro_batch: int
    samples_per_s: float
    preview: dict[str, Any] | None = None
    rate_wei: int | None = None
    cost_wei: int | None = None
    stake_wei: int | None = None
    fee_wei: int | None = None
    audit_overhead: float | None = None
    window_seconds: int | None = None
    duration_seconds: int | None = None
    retention_days: int | None = None
    lan_seconds: int | None = None
    slow_link_seconds: int | None = None
    download_bytes: int | None = None
    upload_bytes: int | None = None
    disk_bytes: int | None = None


class JobCreated(Event, frozen=True):
    """A training job is open, and its reward is in escrow. If `resumed`, an equal request had opened it before."""

    reward_wei: int
    resumed: bool = False


class CampaignCreated(Event, frozen=True):
    """The campaign with the number `campaign` is open, and its reward is in escrow."""

    campaign: int
    reward_wei: int
    resumed: bool = False


class Progress(Event, frozen=True):
    """A job's phase or its number of certified `steps` has changed. The chain counts one step for each all-reduce.

    `loss` is the mean training loss of the latest steps, if it is known.
    """

    steps: int
    loss: float | None = None


class JobSettled(Event, frozen=True):
    """A training job has ended in the `state` SETTLED or REFUNDED."""

    state: str


class Refunded(Event, frozen=True):
    """A job has ended, and what it did not spend has returned to its sponsor."""

    amount_wei: int


class ModelPinned(Event, frozen=True):
    """The wallet's node has stored a job's trained parameters."""

    cid: str


class ModelExported(Event, frozen=True, tag="model"):
    """The model after `step` optimizer steps was written to `file`.

    `metrics` is as in `ModelMeasured`, or empty. Until the job `is_final`, an audit may still find a false step.
    """

    cid: str
    file: str
    metrics: dict[str, dict[str, float]]
    step: int
    is_final: bool


class Validated(Event, frozen=True):
    """The checkpoint after `step` optimizer steps has these validation `metrics`. If it `is_best`, then so far."""

    step: int
    metrics: dict[str, float]
    is_best: bool


class ModelMeasured(Event, frozen=True):
    """A job's model was run on its validation split. `metrics` has the results `before` and `after` training."""

    metrics: dict[str, dict[str, float]]


class Evaluated(Event, frozen=True):
    """A job's model was run on a test set. `outcome` has the fields of an `Outcome`, as JSON values."""

    outcome: dict[str, Any]


# Contributors


class SubmissionCommitted(Event, frozen=True, tag="committed"):
    """The chain holds a commitment to the data, and the bond is at stake."""

    cid: str
    items: int
    fee_wei: int


class SubmissionResumed(SubmissionCommitted, frozen=True, tag="resumed"):
    """The same data was committed before, so nothing more is paid."""


class RevealDue(Event, frozen=True):
    """The data must be revealed once its commitment is final and before this time, or the bond is lost."""

    reveal_until_at: int
    bond_wei: int


class RevealInterrupted(RevealDue, frozen=True, tag="interrupted"):
    """The wait for the reveal was interrupted, so another call or a node must make it."""


class BondSettled(Event, frozen=True):
    """A submission's bond was `returned`, or else burned."""

    bond_wei: int
    returned: bool


class Scored(Event, frozen=True):
    """A submission's final result. If none of its `items` could be scored, `reason` says why."""

    accepted: int
    items: int
    amount_wei: int
    reason: str


# Trainers


class TrainerStarted(Event, frozen=True):
    """A trainer is online under the peer ID `peer`."""

    peer: str


class Joined(Event, frozen=True):
    """The trainer has joined a job of `steps` all-reduces, which pays `rate_wei` for each certified sample."""

    steps: int
    local_steps: int
    rate_wei: int


class Launch(Event, frozen=True):
    """The committee has started or restarted the training, after `steps` certified steps."""

    launch: int
    steps: int


class FetchingCheckpoint(Event, frozen=True):
    """The state after `steps` steps is being downloaded."""

    steps: int


class Step(Event, frozen=True, kw_only=True):
    """The swarm has committed the all-reduce number `step`, counted from 0.

    Attributes:
        share: This trainer's part of the step's `samples`; `shares` has every peer's part.
        credited: This trainer's samples in all steps so far, which are paid once they are certified.
        samples_per_s: The speed of the whole swarm.
        compute: The seconds that this trainer spent on each part of the step.
        digest: The digest of the training state after the step.
    """

    step: int
    launch: int
    loss: float | None
    samples: int
    share: int
    shares: dict[str, int]
    credited: int
    seconds: float
    samples_per_s: float
    compute: dict[str, float] | None
    peers: int
    contributors: int
    digest: str


class Trained(Event, frozen=True):
    """The last step is committed, and leads to the state with this `digest`."""

    steps: int
    digest: str


class PaySettled(Event, frozen=True, tag="round_settled"):
    """A final round pays `account` for `samples` in all, and names any `offense`. No round follows the `last`."""

    last: bool
    account: str
    samples: int
    offense: str


class Done(Event, frozen=True):
    """The trainer's part in a job has ended, with these totals."""

    steps: int
    samples: int
    claimed_wei: int


class Deployed(Event, frozen=True):
    """A new network's `contracts` exist at these addresses, and its deployment file is at `path`."""

    chain_id: int
    contracts: dict[str, str]
    path: str


class NetworkJoined(Event, frozen=True):
    """A network's settings are saved, and the `wallet` at `address` has these balances on it."""

    chain_id: int
    wallet: str
    address: str
    tokens_wei: int
    gas_wei: int


class AwaitingFunds(Event, frozen=True):
    """A volunteer cannot start until `address` receives `missing_wei` in tokens and, if it `needs_gas`, some ether."""

    address: str
    missing_wei: int
    needs_gas: bool


class VolunteerStarted(Event, frozen=True):
    """The daemon runs as the process `pid`. It trains with `stake_wei` at stake, or only serves if that is 0."""

    pid: int
    stake_wei: int


class DashboardStarted(Event, frozen=True, tag="dashboard"):
    """The dashboard is served at `url`, which contains an access token unless there is a password.

    `review_url` also lets its holder review the campaigns of local wallets. It is empty if there is a password.
    """

    url: str
    review_url: str


class GatewayStarted(Event, frozen=True, tag="gateway"):
    """A gateway serves its page at `url`, and its node at the multiaddr `peer`."""

    url: str
    port: int
    peer: str


class GatewayResult(Event, frozen=True):
    """How a job's pay was divided, and the samples that the gateway `computed`, `delegated` and `checked`.

    `banned` is the number of browsers that returned a false result.
    """

    browsers_wei: int
    own_wei: int
    computed: int
    delegated: int
    checked: int
    banned: int


# Verification of a job


class Verifying(Event, frozen=True):
    """A replay starts at `step`, from a state whose `source` is "initial", "saved", "kept" or "validator"."""

    step: int
    stop: int
    source: str


class ReplayPlanned(Event, frozen=True):
    """Checkpoints divide a replay into `stretches`, of which `workers` are replayed at a time."""

    stretches: int
    workers: int


class Verified(Event, frozen=True):
    """The steps from `first` to before `stop` are true. They lead to the digest `state`, and to any `model`."""

    first: int
    stop: int
    state: str
    model: str | None


class FalseStep(Event, frozen=True):
    """A certified step is false. `culprits` has the offense of each wallet.

    `checkpoint` is the optimizer step of the last kept checkpoint that the replay has proved true, if any.
    """

    step: int
    culprits: dict[str, str]
    checkpoint: int | None


class MayAccuse(Event, frozen=True):
    """The false step can still be accused, with this `command`."""

    bond_wei: int
    command: str


class Accused(Event, frozen=True):
    """The accusation with this `number` is on chain."""

    number: int
    cid: str
    bond_wei: int


class Judged(Event, frozen=True):
    """A final round has decided the accusation with this `number`."""

    number: int
    outcome: str
