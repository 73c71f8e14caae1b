"""The demo's participants, their funds and adversarial behavior, and the sponsor's terms."""

from __future__ import annotations

from dataclasses import dataclass

HYDRA = 10**18


@dataclass(frozen=True, slots=True)
class Role:
    """A participant. `name` also names its wallet and directory; `tokens` is its initial balance in wei."""

    name: str
    kind: str
    tokens: int
    adversary: str = ""
    cpu_limit: float = 1.0
    fate: str = ""


SPONSOR = Role("sponsor", "sponsor", 5_000 * HYDRA)

CONTRIBUTORS = (
    Role("honest-a", "contributor", 10 * HYDRA),
    Role("honest-b", "contributor", 10 * HYDRA),
    Role("noise", "contributor", 10 * HYDRA, adversary="noise"),
    Role("flipper", "contributor", 10 * HYDRA, adversary="flipped-labels"),
    Role("copier", "contributor", 10 * HYDRA, adversary="copies"),
)

# Equal stakes give each validator exactly 6 of the 18 tickets, so the honest ones always have a quorum.
VALIDATORS = (
    Role("validator-a", "validator", 400 * HYDRA),
    Role("validator-b", "validator", 400 * HYDRA),
    Role("validator-c", "validator", 400 * HYDRA, adversary="copy-commitment"),
)

TRAINERS = (
    Role("steady", "trainer", 200 * HYDRA),
    Role("slow", "trainer", 200 * HYDRA, cpu_limit=1 / 5),
    Role("killed", "trainer", 200 * HYDRA, fate="sigkill"),
    # Throttled so that its gradients cannot outweigh the honest ones, even while one honest trainer is down.
    Role("cheat", "trainer", 200 * HYDRA, adversary="sign-flip", cpu_limit=1 / 4),
)


@dataclass(frozen=True, slots=True)
class Participants:
    """The participants other than the sponsor."""

    contributors: tuple[Role, ...] = CONTRIBUTORS
    validators: tuple[Role, ...] = VALIDATORS
    trainers: tuple[Role, ...] = TRAINERS

    @property
    def everyone(self) -> tuple[Role, ...]:
        return (SPONSOR, *self.contributors, *self.validators, *self.trainers)


PARTICIPANTS = Participants()


@dataclass(frozen=True, slots=True)
class Terms:
    """The sponsor's terms. Amounts are in wei, windows in seconds of chain time (see `TimeWarp`)."""

    campaign_reward: int = 1_000 * HYDRA
    commit_seconds: int = 90
    reveal_seconds: int = 30
    window: int = 120
    bond: int = 2 * HYDRA
    campaign_fee: int = 30 * HYDRA
    training_reward: int = 2_000 * HYDRA
    rate_per_sample: int = HYDRA // 100
    trainer_min_stake: int = 100 * HYDRA
    training_fee: int = 90 * HYDRA
    # Higher than deterrence requires, so that the cheater is caught within this short job.
    audit_rate: float = 0.1
    steps: int = 180
    global_batch: int = 512
    round_steps: int = 30
    post_seconds: int = 4
    cheat_from_step: int = 40
    validator_stake: int = 300 * HYDRA
    trainer_stake: int = 120 * HYDRA


TERMS = Terms()
