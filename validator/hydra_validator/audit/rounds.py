"""The on-chain facts that a round of audits depends on."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Job, TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.base import E, Event, JobEvent
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.jobs.admission import roster
from hydra_node.jobs.attestations import Attestations
from hydra_node.jobs.job import swarm_id
from hydra_node.jobs.rulings import arbiter_state
from hydra_node.training.config.spec import TrainingSpec
from hydra_validator.audit.sampling import block_after
from hydra_validator.watch import position

GRACE_WINDOWS = 10  # minimum wait for absent trainers after the last step, in multiples of `stallSeconds`
GRACE_FRACTION = 0.25  # additional wait, as a fraction of the training time
MIN_CHALLENGE_FRACTION = 1 / 720  # of the deployment's notice: two minutes on a public chain
STALL_FRACTION = 0.25  # of the job's duration: the longest that a view may show no progress


@dataclass(frozen=True, slots=True)
class Post:
    """A `RecordPosted` event. `index` counts the earlier posts of `peer`, and `number` those of the job."""

    peer: str
    index: int
    steps: range
    digest: bytes
    cid: str
    block: int
    time: int
    number: int


@dataclass(frozen=True, slots=True)
class Facts:
    """A job as of the opening of round `number`, at chain time `time`. Trainers are identified by peer ID.

    Attributes:
        wallets: The lowercase wallet of every trainer that ever joined.
        seed: Returns the audit seed of the posts in a block. Blocking.
        view: The latest recorded view; empty while none is anchored.
        takeovers: The block in which each takeover since the latest rollback was completed.
        attested: The numbers of the attested posts, with keys that give the order in which they became so.
        challenge_seconds: How long after a step's first post the other trainers may take to post a rival.
        released: Trainers that have left and whose stake can no longer be slashed.
        slashed: Wei that trainers have lost.
        previous: The latest `RoundSettled` event.
    """

    job_id: int
    job: Job
    terms: TrainingTerms
    number: int
    time: int
    wallets: Mapping[str, str]
    posts: Sequence[Post]
    seed: Callable[[int], bytes]
    swarm: bytes
    ruling: Ruling
    view: frozenset[str]
    anchored_at: int = 0
    rollbacks: int = 0
    challenge_seconds: int = 0
    takeovers: tuple[int, ...] = ()
    attested: Mapping[int, int] = field(default_factory=dict)
    validators: int = 1
    left: frozenset[str] = frozenset()
    released: frozenset[str] = frozenset()
    banned: frozenset[str] = frozenset()
    slashed: int = 0
    previous: events.RoundSettled | None = None

    @property
    def closing(self) -> bool:
        return self.time >= self.job.work_end

    def is_timely(self, post: Post, epoch: int) -> bool:
        """Return whether a post was made before a takeover ended `epoch`."""
        return not 0 <= epoch < len(self.takeovers) or post.block <= self.takeovers[epoch]

    def speed(self, spec: TrainingSpec) -> float:
        """Return one validator's share of the slowest uplink, which also carries the all-reduce, in bytes/s."""
        return spec.min_link_speed / (self.validators + 1)

    def final_deadline(self, spec: TrainingSpec, trained_at: int) -> int:
        """Return the time after which the job ends despite missing work, given when its last step was posted."""
        grace = GRACE_WINDOWS * self.terms.stall_seconds + GRACE_FRACTION * (trained_at - self.posts[0].time)
        transfer = 8 * min(spec.segment_steps, spec.steps) * spec.parameters / self.speed(spec)
        notice = self.job.notice_seconds - self.job.window  # the deployment's
        return min(self.job.work_end, trained_at + int(max(notice, grace) + transfer))

    def is_stalled(self, progress_at: int) -> bool:
        """Return whether the next segment is overdue at the pace that would just finish the job."""
        pace = self.job.duration * min(STALL_FRACTION, self.terms.segment_steps / self.terms.steps)
        return bool(self.view) and self.time > max(progress_at, self.anchored_at) + max(self.job.notice_seconds, pace)


def facts_at(client: ChainClient, job_id: int, moment: events.RoundOpened | int) -> Facts:
    """Return the facts of a `RoundOpened` event, or those of a round that would open at a chain time."""
    history = [event for event in client.history.all() if not isinstance(event, JobEvent) or event.job_id == job_id]
    # A post counts once the next block, which seeds its audit, exists.
    if isinstance(moment, events.RoundOpened):
        time, history = moment.timestamp, [event for event in history if position(event) < position(moment)]
        seeded = [event for event in history if event.block < moment.block]
    else:
        time, seeded = moment, [event for event in history if event.timestamp < moment]

    def find(kind: type[E]) -> list[E]:
        return [event for event in history if isinstance(event, kind)]

    chain, registry = client.deployment.chain_id, client.deployment.address("TrainingRegistry")
    known, arbiter = roster(history, job_id, chain, registry), arbiter_state(history, job_id)
    peers = {wallet: str(peer) for peer, wallet in (known.trainers | known.banned).items()}
    job, previous = find(events.JobUpdated)[-1].job, next(reversed(find(events.RoundSettled)), None)
    settled_until = find(events.RoundOpened)[previous.round - 1].timestamp if previous else 0
    latest = {each.trainer: each for each in history if isinstance(each, events.TrainerJoined | events.TrainerLeft)}
    left = {
        peer: latest[wallet].timestamp
        for wallet, peer in peers.items()
        if isinstance(latest[wallet], events.TrainerLeft)
    }
    completed, terms = find(events.TakeoverCompleted), find(events.TrainingOpened)[0].terms
    return Facts(
        job_id=job_id,
        job=job,
        terms=terms,
        number=len(find(events.RoundOpened)) + 1,
        time=time,
        wallets={peer: wallet.lower() for wallet, peer in peers.items()},
        posts=_posts(seeded, peers),
        seed=cache(partial(block_after, client.rpc)),
        swarm=swarm_id(chain, registry, job_id, arbiter.rollbacks),
        ruling=arbiter.ruling(known),
        view=frozenset(peers.get(wallet, "") for wallet in arbiter.members),
        anchored_at=max((event.timestamp for event in find(events.ViewRecorded) if not event.number), default=0),
        rollbacks=arbiter.rollbacks,
        challenge_seconds=max(terms.stall_seconds, int(MIN_CHALLENGE_FRACTION * (job.notice_seconds - job.window))),
        takeovers=tuple(event.block for event in completed[len(completed) - len(arbiter.founders) :]),
        attested=Attestations(history).attested,
        validators=len({event.validator for event in find(events.Accepted)}),
        left=frozenset(left),
        released=frozenset(peer for peer, at in left.items() if at + job.window <= settled_until),
        banned=frozenset(known.banned),
        slashed=sum(event.slashed for event in find(events.TrainerBanned)),
        previous=previous,
    )


def _posts(history: Sequence[Event], peers: Mapping[str, str]) -> list[Post]:
    posts, counts = [], Counter[str]()
    for number, event in enumerate(event for event in history if isinstance(event, events.RecordPosted)):
        if peer := peers.get(event.trainer):
            steps, moment = range(event.first_step, event.last_step + 1), (event.block, event.timestamp, number)
            posts.append(Post(peer, counts[peer], steps, event.digest, event.cid, *moment))
            counts[peer] += 1
    return posts
