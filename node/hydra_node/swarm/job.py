"""The settings of a training run that several machines share through `Swarm`."""

import hashlib
from dataclasses import asdict, dataclass, field

from hydra_node.allreduce.options import CodecName
from hydra_node.allreduce.tensor.codec import CODECS
from hydra_node.swarm.errors import InvalidSwarmJobError

MIN_INVITATION_LENGTH = 16


@dataclass(frozen=True, slots=True)
class SwarmJob:
    """Configuration of a `Swarm`. Members with the same `name` and `invitation` must agree on all but `bootstrap`.

    Attributes:
        name: Name of the training run.
        steps: Total number of optimizer steps, including those before `start_step`.
        global_batch: Samples per optimizer step, summed over all members.
        seed: Seed for shuffling the dataset. It does not seed torch.
        min_trainers: Members required to start; more can join later. With less than two thirds of the members, a
            network partition at launch can form two separate swarms.
        shares: Policy that sizes the local batches: "equal",
            "waterfill" (all members finish at the same time) or "rl" (learned).
        bootstrap: `Swarm.address` of peers that are usually online; empty for the first member. A member with bootstrap
            peers never starts training alone.
        invitation: A secret, such as `secrets.token_urlsafe()`, without which no peer can join or fetch the model.
        private_data: Whether each member trains on a dataset of its own. Its gradients still reach the others.
        codec: "fp32", or the lossy "int8" or "int4", which send 1/4 and 1/8 of the bytes.
        start_step: Steps that were taken before the checkpoint that the program has loaded. The data continues there.

    Raises:
        InvalidSwarmJobError: A field is out of range.
    """

    name: str
    steps: int
    global_batch: int
    seed: int = 0
    min_trainers: int = 1
    shares: str = "rl"
    bootstrap: tuple[str, ...] = ()
    invitation: str | None = field(default=None, repr=False)
    private_data: bool = False
    codec: CodecName = "fp32"
    start_step: int = 0

    def __post_init__(self) -> None:
        counts = self.steps, self.global_batch, self.min_trainers
        requirements = {
            "positive steps, global_batch and min_trainers": min(counts) > 0,
            "a start_step from 0 to steps": 0 <= self.start_step <= self.steps,
            f"a codec among {', '.join(CODECS)}": self.codec in CODECS,
            f"an invitation of at least {MIN_INVITATION_LENGTH} characters": (
                self.invitation is None or len(self.invitation) >= MIN_INVITATION_LENGTH
            ),
        }
        for expected, holds in requirements.items():
            if not holds:
                raise InvalidSwarmJobError(f"the job {self.name!r} is invalid", expected=expected)

    @property
    def secret(self) -> bytes:
        """The 32 bytes by which the members of this run recognize each other, derived from its name and invitation.

        Strangers can see a hash of the secret, and could test guesses of the invitation against it. The secret is
        therefore derived with scrypt, which makes each guess expensive.
        """
        salt = f"hydra-loop/{self.name}".encode()
        return hashlib.scrypt((self.invitation or "").encode(), salt=salt, n=2**14, r=8, p=1, dklen=32)

    @property
    def is_lossy(self) -> bool:
        """Whether gradients are quantized to 8 or 4 bits for sending, so that results differ from plain PyTorch."""
        return self.codec != "fp32"

    def describe(self) -> dict[str, str]:
        """Return the settings that all members of the run must share, as text by name, for comparing them."""
        return {name: str(value) for name, value in asdict(self).items() if name not in ("bootstrap", "invitation")}
