"""Limit the work that a trainer loses if the swarm omits it or validators never verify it, by posting and pausing."""

from hydra_node.trainer.monitor import JobMonitor
from hydra_node.training.config.spec import TrainingSpec

EXPOSURE_SECONDS = 300  # of chain time: for steps to be posted, and again for a post to be attested
EXPOSURE_FRACTION = 0.01  # of a job's steps, which may remain unposted for longer
EXPOSURE_OUTER_STEPS = 20  # likewise, up to a tenth of the job; otherwise each slow step would be posted and drawn
UNCREDITED_STEPS = 10  # optimizer steps that a trainer may compute without credit, beyond UNCREDITED_FRACTION
UNCREDITED_FRACTION = 0.1  # of its credited samples


class Exposure:
    """Follows the chain for one session.

    Attributes:
        paused: Whether the trainer must wait for attestations, or because the swarm has omitted too much of its work.
    """

    def __init__(self, monitor: JobMonitor, spec: TrainingSpec) -> None:
        outer_steps = min(EXPOSURE_OUTER_STEPS, spec.steps / 10) if spec.local else 0
        self._steps = max(EXPOSURE_FRACTION * spec.steps, outer_steps)
        self.paused = self._unattested = False
        self._written_off, self._resume_at, self._pause_seconds = 0.0, 0, EXPOSURE_SECONDS
        self._monitor, self._spec = monitor, spec
        self._seen = len(monitor.posts)
        self._mark: tuple[int, int] | None = None  # a chain time, and the step that was the latest then

    def count(self, computed: int, credited: int) -> None:
        """Back off exponentially while the swarm omits computed samples, which its majority could sign as its own."""
        monitor, excess = self._monitor, computed - (1 + UNCREDITED_FRACTION) * credited
        self._written_off = min(self._written_off, excess)  # credit does not accumulate
        if excess > self._written_off + max(1, UNCREDITED_STEPS / self._spec.inner_steps) * self._spec.global_batch:
            text = (
                f"job {monitor.job_id}: the swarm omitted {computed - credited:,} of {computed:,} computed samples, so"
                f" this trainer pauses for {self._pause_seconds // 60} min; check its link and disk"
            )
            monitor.report("work_omitted", text, {"job": monitor.job_id, "computed": computed, "credited": credited})
            self._written_off, self._resume_at = excess, monitor.now + self._pause_seconds
            self._pause_seconds *= 2

    def update(self, step: int | None) -> int:
        """Return the last step to post now, or -1, given the latest that this session has applied.

        Steps that another trainer has posted are due at once, so that a copy of them cannot be attested unopposed.
        """
        monitor = self._monitor
        news, self._seen = monitor.posts[self._seen :], len(monitor.posts)
        # One post may wait, since validators fetch a segment while the next is computed.
        overdue = len(monitor.unattested) > 1 and monitor.now > monitor.unattested[0].timestamp + EXPOSURE_SECONDS
        self._set_unattested(overdue)
        self.paused = self._unattested or monitor.now < self._resume_at
        if step is None:  # the journal may still hold steps that the swarm has abandoned
            return -1
        foreign = (post for post in news if post.trainer != monitor.client.address)
        due = max((post.last_step for post in foreign), default=-1)
        since, marked = self._mark = self._mark or (monitor.now, step)
        if 2 * (monitor.now - since) > EXPOSURE_SECONDS and 2 * (step - marked) >= self._steps:
            # A complete round has usually posted the marked step by now.
            due, self._mark = max(due, marked), (monitor.now, step)
        return step if self.paused or monitor.arbiter.pending is not None else due

    def _set_unattested(self, paused: bool) -> None:
        if paused != self._unattested:
            self._unattested, job_id = paused, self._monitor.job_id
            waiting = "paused until validators attest this trainer's posts; keep it running"
            text = f"job {job_id}: {waiting if paused else 'validators attested the posts; resuming'}"
            self._monitor.report("awaiting_attestation" if paused else "attested", text, {"job": job_id})
