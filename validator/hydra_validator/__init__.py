"""The Hydra validator, which scores data campaigns and audits training jobs for a fee.

Start with `JobAgent.run` in `committee/agent.py`; `validator.py` runs one for each job. `audit` judges training jobs,
and `campaign` judges data with the help of `scoring`. This package may import `hydra_node`, except for its commands.
From Python, call `run` or `verify`.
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
