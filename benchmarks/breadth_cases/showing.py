"""The commands that only show something, and need no network. Those that ask a host are in `hosted`."""

from benchmarks.breadth_cases.case import Case, Commands
from benchmarks.breadth_cases.workspace import Workspace, hydra

MAX_SECONDS = 0.5


def case_of(*words: str) -> Case:
    """Return the case that times one such command."""

    def prepare(work: Workspace, _size: int) -> Commands:
        work.cost_of(hydra(*words))  # Python compiles a module when it is first imported
        return {"hydra": hydra(*words)}

    prepare.__doc__ = f"hydra-node {' '.join(words)}"
    return Case("-".join(["show", *(each.lstrip("-") for each in words)]), prepare, max_seconds=MAX_SECONDS)


CASES = (
    case_of("--help"),
    case_of("job", "create", "--help"),
    case_of("campaign", "create", "--help"),
    case_of("host", "start", "--help"),
    case_of("config", "show"),
    case_of("wallet", "list"),
    case_of("volunteer", "status"),
    case_of("data", "list"),
)
