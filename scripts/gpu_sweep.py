"""Print the digests that a GPU's sweep over all floats must give, for `SWEEP_DIGESTS` in compute/exact/gpu/checks.py.

    python -m scripts.gpu_sweep

The CPU's executor computes them, which takes several minutes.
"""

from collections.abc import Iterator

from rich.progress import track

from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.gpu import checks, emulation


def digests(rounds: int) -> Iterator[str]:
    """Yield the digest of the checksums after each of so many rounds."""
    launch, contents = checks.sweep_round()
    for _ in range(rounds):
        emulation.emulate(launch, contents)
        yield self_test.digest(contents[launch.sinks[-1].buffer])


if __name__ == "__main__":
    last = max(checks.SWEEP_DIGESTS)
    for rounds, digest in enumerate(track(digests(last), "Sweeping", last), 1):
        if rounds in checks.SWEEP_DIGESTS:
            print(f"{rounds}: {digest}", flush=True)
