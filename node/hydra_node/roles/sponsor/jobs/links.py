"""Choice of synchronous training or DiLoCo, the number of local steps and the codec for the trainers' links."""

import math
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, TypeVar

from hydra_node.compute.spec import MAX_GLOBAL_BATCH, EngineSpec, InvalidSpecError, SgdSpec, vector_format
from hydra_node.models.hyperparameters import apply_overrides
from hydra_node.protocol.jobs.estimate import LATENCY_SECONDS, relay_seconds

COMPUTE_RATIO = 15  # of computation to communication, which leaves 90% utilization to somewhat faster trainers
MIN_OUTER_STEPS = 20  # fewer cost too much accuracy
MIN_LOCAL_STEPS, MAX_LOCAL_STEPS = 20, 500  # the minimum sends 100 times less than synchronous float32
OUTER_OPTIMIZER = {"lr": 1.0, "momentum": 0.7}
INNER_BETA1 = 0.5  # AdamW restarts at every outer step, so 0.9 would overweight its first batches and waste the last
INNER_EPS = 1e-5  # keeps a restarted AdamW from turning vanishing gradients into full-size updates
DAMPING = 0.6  # AdamW's epsilon at a raised rate, over the root mean square of a gradient of norm 1

Spec = TypeVar("Spec", bound=EngineSpec)
LinkKind = Literal["home", "lan"]


class Links(NamedTuple):
    """The trainers' network, and how a job may be adapted to it.

    Attributes:
        kind: Where the trainers are.
        local_steps: Optimizer steps per all-reduce, if the sponsor has chosen them; 1 is synchronous.
        max_lr: How far local steps may raise the learning rate.
        is_closed: Whether the sponsor names the trainers. Only then are local steps chosen without being asked for.
    """

    kind: LinkKind = "lan"
    local_steps: int | None = None
    max_lr: float = 0.0
    is_closed: bool = False

    def choose(
        self, spec: EngineSpec, samples_per_s: float, overrides: Mapping[str, Any]
    ) -> tuple[EngineSpec, EngineSpec | None]:
        """Return the results of `adapt` and `alternative`, with the spec fields that the sponsor sets directly."""
        if "min_link_speed" in overrides:  # which decides how often trainers can afford to communicate
            spec = apply_overrides(spec, {"min_link_speed": overrides["min_link_speed"]})
        alternative = self.alternative(spec, samples_per_s)
        if alternative and "codec" in overrides:
            alternative = apply_overrides(alternative, {"codec": overrides["codec"]})
        return apply_overrides(self.adapt(spec, samples_per_s), overrides), alternative

    def adapt(self, spec: Spec, samples_per_s: float) -> Spec:
        """Return the version of a synchronous float32 spec that suits these links.

        Args:
            spec: The job, in which every optimizer step is an all-reduce.
            samples_per_s: Throughput of a typical trainer.

        Raises:
            InvalidSpecError: The requested local steps do not suit the job.
        """
        if self.kind == "lan":
            return with_local_steps(spec, self.local_steps or 1, self.max_lr)
        step_seconds = spec.global_batch / spec.min_trainers / samples_per_s
        if not self.local_steps and step_seconds >= COMPUTE_RATIO * exchange_seconds(spec):
            return spec
        spec = spec.replace(codec="int4")
        if self.local_steps:
            return with_local_steps(spec, self.local_steps, self.max_lr)
        if not self.is_closed:
            # An outer step moves the model as far as all of its local steps, so a stranger could plant a backdoor
            # with one false contribution of an ordinary norm, which audits would probably not draw.
            return with_local_steps(spec, 1)
        wanted = max(MIN_LOCAL_STEPS, math.ceil(COMPUTE_RATIO * exchange_seconds(spec) / step_seconds))
        most = min(wanted, MAX_LOCAL_STEPS, spec.steps // MIN_OUTER_STEPS, MAX_GLOBAL_BATCH // spec.global_batch)
        # Equal outer steps add the fewest samples to the job.
        outer_steps = math.ceil(spec.steps / max(1, most))
        return with_local_steps(spec, math.ceil(spec.steps / outer_steps), self.max_lr)

    def alternative(self, spec: EngineSpec, samples_per_s: float) -> EngineSpec | None:
        """Return the job with local steps if `adapt` makes it synchronous, and the reverse. Arguments as for `adapt`.

        The result is None if the job is synchronous and local steps would not suit it.
        """
        if self.adapt(spec, samples_per_s).local:
            return self._replace(local_steps=1).adapt(spec, samples_per_s)
        if spec.browsers:
            return None
        trusting = self._replace(local_steps=None, is_closed=True).adapt(spec, samples_per_s)
        return trusting if trusting.local else None


def exchange_seconds(spec: EngineSpec) -> float:
    """Return the duration of one all-reduce on the job's slowest links, or on its relay if that is slower."""
    uplink_seconds = 2 * vector_format(spec).width / spec.min_link_speed
    return LATENCY_SECONDS + max(uplink_seconds, relay_seconds(spec))


def with_local_steps(spec: Spec, count: int, max_lr: float = 0.0) -> Spec:
    """Group a synchronous spec's steps into outer steps of `count`, rounding the last one up to full size."""
    if count == 1:
        # Without an outer optimizer to average it out, the noise of 4 bits would enter AdamW's second moment.
        return spec.replace(codec="int8") if spec.codec == "int4" else spec
    most = min(spec.steps, MAX_GLOBAL_BATCH // spec.global_batch)
    if count > most:
        raise InvalidSpecError(
            f"{count:,} local steps are too many for {spec.steps:,} steps of {spec.global_batch:,} samples",
            expected=f"at most {most:,}",
            remedy="lower --local-steps",
        )
    fields = spec.to_dict()
    steps = math.ceil(spec.steps / count)
    if not isinstance(spec.optimizer, SgdSpec):
        fields["optimizer"] |= {"eps": max(spec.optimizer.eps, INNER_EPS), "beta1": INNER_BETA1}
        # Each trainer's AdamW divides by the noise of its own gradients, which is sqrt(n) times that of the whole
        # batch. At the same rate, the mean of their updates would be that much shorter than a synchronous one.
        compensated = min(max_lr, spec.optimizer.lr * math.sqrt(spec.min_trainers))
        fields["optimizer"]["lr"] = max(spec.optimizer.lr, float(f"{compensated:.1e}"))
        if compensated >= 2 * spec.optimizer.lr:
            # At such a rate, the weights whose gradients are mostly noise would wander off after every restart.
            fields["optimizer"]["eps"] = float(f"{DAMPING / math.sqrt(spec.parameters):.1e}")
    changes = {"steps": steps, "global_batch": spec.global_batch * count}
    return spec.make(**fields | changes | {"local": {"steps": count, **OUTER_OPTIMIZER}})
