"""Train the batch policy's network, and replace its packaged weights: `python -m scripts.train_batch_policy`.

The policy runs random jobs (`harness.random_swarms`) under all of its rules. In each step, the simulator also scores a
few random variations of the network's actions under the same conditions, and the network moves toward the better ones.
This is REINFORCE with the other variations as the baseline (Kool, van Hoof and Welling, Buy 4 REINFORCE samples, get a
baseline for free, 2019). It needs no derivative of the plan, so micro-batches, clips and turns count as they are.
Two supervised losses, which compare the network's assumptions with the simulator's true costs, support the reward.
"""

import argparse
from pathlib import Path

import numpy as np
import torch
from safetensors.numpy import save_file

from harness.random_swarms import RandomSwarms, random_job
from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, swarm_mean
from hydra_node.batching.learned import LearnedPolicy, Observation, PolicyAction, policy_network
from hydra_node.batching.packing import StepSamples
from hydra_node.batching.policy import PAY_DECAY, BatchBounds

PACKAGED_WEIGHTS = Path(__file__).resolve().parents[1] / "node/hydra_node/batching/weights.safetensors"
FEATURES, COST_OPTIONS, MARGIN_OPTIONS, HIDDEN = 43, 13, 6, 64

# The reward, in units of a usual step's time.
PAY_WEIGHT = 0.05  # of the squared lead of a machine over its equals, measured in the pay of one step
MAX_LEAD = 4.0  # beyond which the penalty grows only linearly
IDLE_WEIGHT = 0.02  # of the fraction of workers that go unmeasured

# See `Job._misjudgment`. The tolerances are errors of a log cost.
NEGLECT_WEIGHT, NEGLECT_TOLERANCE = 0.12, 0.1
OVERRATING_WEIGHT, OVERRATING_TOLERANCE = 0.03, 0.3

# See `Job._imbalance`.
IMBALANCE_WEIGHT, IMBALANCE_TOLERANCE = 0.25, 0.05
REPAYMENT = 0.25  # the fraction of its lead that a machine should give back in one step

JOBS = 32  # that run side by side, so that consecutive updates see different ones
WORKERS_PER_JOB = 512  # in all of its swarms together
JOB_STEPS = (20, 20, 40, 40, 80, 200)  # longer jobs add nothing, since the policy remembers about a hundred steps
PAIRS = 2  # of opposite variations
EXPLORATION = (0.04, 0.025)  # their standard deviation in the first and in the last update
MAX_ADVANTAGE = 3.0
ENTROPY_WEIGHT = 0.0015
LEARNING_RATE = 7e-4
REPORT_EVERY = 1000


class Learner(LearnedPolicy):
    """The policy, which keeps its latest observation and the differentiable actions for it."""

    observation: Observation
    actions: torch.Tensor
    bounds: BatchBounds

    def choose(self, bounds: BatchBounds) -> IntArray:
        self.bounds = bounds
        return super().choose(bounds)

    def act(self, observation: Observation) -> FloatArray:
        assert self._weights is not None
        inputs = (torch.from_numpy(array.astype(np.float32, order="C")) for array in observation.inputs())
        self.observation = observation
        self.actions = torch.stack(policy_network(self._weights, *inputs))
        return self.actions.detach().double().numpy()


class Job:
    """One random job, which many swarms run at once."""

    def __init__(self, weights: dict[str, torch.Tensor], rng: np.random.Generator) -> None:
        self._job, self._rng = random_job(rng), rng
        shape = (WORKERS_PER_JOB // self._job.workers, self._job.workers)
        self.steps_left = int(rng.choice(JOB_STEPS))
        self._swarms = RandomSwarms(self._job.batch, shape, rng)
        self._policy = Learner(shape, weights)
        self._lead = np.zeros(shape)
        self._durations: list[FloatArray] = []

    def step(self, exploration: float) -> torch.Tensor:
        """Run one step, and return a loss whose gradient is the policy gradient."""
        swarms, policy = self._swarms, self._policy
        swarms.advance()
        items = self._job.items(self._rng) if self._job.cost_spread else None
        sizes = policy.assign(items, swarms.present).loads if items else policy.plan(swarms.batch, swarms.present)
        self._durations = [*self._durations[-8:], swarms.duration(sizes)]
        loss = self._loss(exploration, items) + self._misjudgment()
        if swarms.batch.micro_batch == 1:
            loss += self._imbalance()
        self._lead = self._lead_after(sizes)
        policy.proven.observe(swarms.batch.padded(sizes), swarms.observed_seconds(sizes))
        policy.observe(*swarms.run(sizes))
        self.steps_left -= 1
        return loss

    def _loss(self, exploration: float, items: StepSamples | None) -> torch.Tensor:
        """Score variations of the latest actions.

        The two of a pair rest the same workers and have opposite noise on the other actions. So their difference shows
        the effect of the noise alone, and their mean that of resting.
        """
        continuous = self._policy.actions[: PolicyAction.REST, None]
        resting = torch.distributions.Bernoulli(logits=self._policy.actions[PolicyAction.REST], validate_args=False)
        rests = resting.sample((PAIRS,))
        noise = torch.randn(len(continuous), *rests.shape)
        variations = [torch.cat([continuous.detach() + sign * exploration * noise, rests[None]]) for sign in (1, -1)]
        sizes = self._policy.observation.sizes(torch.stack(variations, dim=1).double().numpy())
        if items:
            sizes = self._policy.packer.pack(items, sizes, due=self._policy.bounds.least > 0).loads
        plus, minus = torch.from_numpy(self._penalty(sizes)).float()[..., None]

        slope = ((plus - minus) / (2 * exploration)).clip(-MAX_ADVANTAGE, MAX_ADVANTAGE)
        of_pair = (plus + minus) / 2
        excess = (of_pair - of_pair.mean(0)).clip(-MAX_ADVANTAGE, MAX_ADVANTAGE) * PAIRS / (PAIRS - 1)
        loss = slope * (noise * continuous).sum(0) + excess * resting.log_prob(rests)
        # Without the entropy bonus, the policy stops trying rests before it has learned whom they suit.
        return ((loss - ENTROPY_WEIGHT * resting.entropy()) * torch.from_numpy(self._swarms.present)).mean()

    def _misjudgment(self) -> torch.Tensor:
        """Penalize neglecting a machine that lags behind its equals, and rating any machine as far too fast.

        Such a machine gets next to nothing, or as much as is allowed. No small variation changes that, so the reward
        alone would never lead out of these states.
        """
        swarms, actions = self._swarms, self._policy.actions
        error = torch.from_numpy(self._policy.observation.log_cost - swarms.log_cost) + actions[PolicyAction.COST]

        def relative_to(workers: BoolArray) -> torch.Tensor:
            mask = torch.from_numpy(workers)
            mean = (mask * error).sum(-1, keepdim=True) / mask.sum(-1, keepdim=True).clip(1)
            return mask * (error - mean)

        equal = swarms.equal & swarms.present
        lag = torch.from_numpy(equal * (-self._lead).clip(0.0, MAX_LEAD))
        underrating = (relative_to(equal) - NEGLECT_TOLERANCE).relu()
        resting = torch.nn.functional.softplus(actions[PolicyAction.REST])
        # Equal machines may have to rest in rotation, so a lag of one step is no reason against it.
        neglect = lag * underrating + (lag - 1).relu() * resting / 4
        overrating = (-relative_to(swarms.present) - OVERRATING_TOLERANCE).relu()
        return (NEGLECT_WEIGHT * neglect + OVERRATING_WEIGHT * overrating).mean()

    def _imbalance(self) -> torch.Tensor:
        """In steady swarms, penalize assumed costs under which the ideal sizes would not finish together.

        A slow machine's pay hardly affects the step time, so the reward alone would let the network shortchange it.
        """
        swarms, seen, actions = self._swarms, self._policy.observation, self._policy.actions
        ideal = swarms.ideal_sizes() * (1 - REPAYMENT * self._lead.clip(-2.0, 2.0))
        judged = torch.from_numpy(swarms.steady & ~np.isnan(ideal) & (self._policy.costs.log_costs.count > 0))
        sizes = judged * torch.from_numpy(ideal).nan_to_num()
        per_sample = (torch.from_numpy(seen.log_cost) + actions[PolicyAction.COST]).exp()
        overhead = torch.from_numpy(seen.overhead) + torch.from_numpy(seen.compute) * actions[PolicyAction.MARGIN]
        finish = overhead + per_sample * sizes

        speed = (sizes > 0) / per_sample
        total_speed = speed.sum(-1, keepdim=True).clip(1e-9)
        level = (speed * finish).sum(-1, keepdim=True) / total_speed
        compute = sizes.sum(-1, keepdim=True).clip(1) / total_speed
        error = (judged * (finish - level) / compute).asinh()
        error = torch.where(sizes > 0, error, error.clip(max=0.0))  # a worker that should be idle cannot look too slow
        return IMBALANCE_WEIGHT * torch.nn.functional.smooth_l1_loss(
            error, torch.zeros_like(error), beta=IMBALANCE_TOLERANCE
        )

    def _penalty(self, sizes: IntArray) -> FloatArray:
        """Return the negative reward of plans (..., swarms, workers) for this step."""
        time = self._swarms.duration(sizes) / np.median(self._durations, axis=0)
        lead = np.abs(self._lead_after(sizes))
        unfairness = (lead**2 - np.maximum(lead - MAX_LEAD, 0.0) ** 2).sum(axis=-1)
        idle = (sizes == 0).mean(axis=-1)
        penalty: FloatArray = time + PAY_WEIGHT * unfairness + IDLE_WEIGHT * idle
        return penalty

    def _lead_after(self, sizes: IntArray) -> FloatArray:
        """Return how far each machine would be ahead of its equals. The policy is not told which those are."""
        equal = self._swarms.equal & self._swarms.present
        deserved = swarm_mean(sizes, equal)
        # Machines that get next to nothing would otherwise dominate the reward.
        pay_of_a_step = np.maximum(deserved, self._swarms.batch.total / sizes.shape[-1] / 3)
        return equal * (PAY_DECAY * self._lead + (sizes - deserved) / pay_of_a_step)


def initial_weights() -> dict[str, torch.Tensor]:
    """Return weights with which the policy is close to water-filling."""
    weights = {
        "own": torch.randn(FEATURES, HIDDEN) / FEATURES**0.5,
        "own_bias": torch.zeros(HIDDEN),
        "mixed": torch.randn(HIDDEN, HIDDEN) / HIDDEN**0.5,
        "swarm": torch.randn(HIDDEN, HIDDEN) / HIDDEN**0.5,
        "mixed_bias": torch.zeros(HIDDEN),
        "cost": torch.zeros(HIDDEN, COST_OPTIONS),
        "margin": torch.zeros(HIDDEN, MARGIN_OPTIONS),
        "slack": torch.zeros(HIDDEN),
        "slack_bias": torch.tensor([0.05]),
        "rest": torch.zeros(HIDDEN),
        "rest_bias": torch.tensor([-3.0]),
    }
    return {name: value.requires_grad_() for name, value in weights.items()}


def train(updates: int, seed: int, out: Path) -> None:
    """Train a new network, and save its weights to `out`."""
    torch.manual_seed(seed)
    rng = np.random.default_rng(seed)
    weights = initial_weights()
    # A useful change is a few percent of a cost, but several units of a logit.
    scales = {"cost": 0.15, "margin": 0.15, "slack": 0.05, "slack_bias": 0.05, "rest": 3.0}
    groups = [{"params": [value], "lr": LEARNING_RATE * scales.get(name, 1.0)} for name, value in weights.items()]
    optimizer = torch.optim.Adam(groups, betas=(0.95, 0.999), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda update: 1 - update / updates)
    jobs = [Job(weights, rng) for _ in range(JOBS)]
    for update, exploration in enumerate(np.geomspace(*EXPLORATION, updates), start=1):
        slot = update % JOBS
        if not jobs[slot].steps_left:
            jobs[slot] = Job(weights, rng)
        optimizer.zero_grad()
        jobs[slot].step(exploration).backward()
        torch.nn.utils.clip_grad_norm_(weights.values(), 0.3)
        optimizer.step()
        schedule.step()
        if update % REPORT_EVERY == 0:
            print(f"update {update} of {updates}", flush=True)
    save_file({name: value.detach().numpy() for name, value in weights.items()}, out)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--updates", type=int, default=12_000)
    parser.add_argument("--out", type=Path, default=PACKAGED_WEIGHTS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    train(options.updates, options.seed, options.out)


if __name__ == "__main__":
    main()
