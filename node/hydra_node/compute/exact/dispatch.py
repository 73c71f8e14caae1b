"""The base class with which Hydra intercepts PyTorch's operators."""

from torch.utils._python_dispatch import TorchDispatchMode


class EagerDispatchMode(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A PyTorch dispatch mode that is never used together with `torch.compile`.

    An ordinary mode shields itself from the compiler, and imports the compiler for that, which takes seconds.
    """

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False
