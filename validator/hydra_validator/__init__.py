"""The Hydra validator, which checks other people's work for a fee and votes on chain about their pay.

A validator locks tokens as stake. For each job, the contracts draw a committee of validators by stake. The committee
scores the data of a campaign, or audits the gradients of a training job, and then votes on who has earned what. Any
validator may appeal the result to a jury of all validators.

- `api` and `cli` are the entry points. From Python, call `run` or `verify`.
- `validator` is the long-running service, which starts one `JobAgent` for each job.
- `watch` follows the chain, and `events` lists what the validator reports to its operator.
- `committee` holds what all kinds of job share: accepting a job, voting, appealing, and keeping data.
- `audit` judges training jobs. `campaign` judges data campaigns, with the pure functions of `scoring`.

Start with `JobAgent.run` in `committee/agent.py`. This package may import `hydra_node`, except for its commands.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hydra_validator.api import run, verify

__all__ = ["run", "verify"]


def __getattr__(name: str) -> Any:
    # Imported lazily, because every sandbox imports this package.
    if name in __all__:
        from hydra_validator import api

        return getattr(api, name)
    raise AttributeError(f"module 'hydra_validator' has no attribute {name!r}")
