"""A trainer of `benchmarks.batch_processes`. It works as `stake-and-train` does, and also prints its telemetry."""

import json
import sys
import time

from examples.demo import program
from examples.demo.adversaries.devnet import open_client
from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import Contribution
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.model import Gradient, Model
from hydra_node.compute.engine.throttle import Throttle
from hydra_node.compute.engine.workload import TrainingWorkload


class RecordingWorkload(TrainingWorkload):
    """Prints a `telemetry` event with the compute time and the overhead of each contribution, in seconds."""

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        work = await super().contribute(step, ranges)
        seconds = {"compute": work.telemetry.compute_seconds, "overhead": work.telemetry.overhead_seconds}
        sys.stdout.write(json.dumps({"event": "telemetry", **seconds}) + "\n")  # one write, since threads share it
        sys.stdout.flush()
        return work


class ContendedWorkload(RecordingWorkload):
    """Simulates background load that takes two thirds of the CPU for four of every sixteen steps."""

    def gradient(self, model: Model, samples: Samples, step: int) -> Gradient:
        throttle = Throttle.start(self._options.cpu_limit / 3, model.cpu_seconds)
        computed = super().gradient(model, samples, step)
        if step % 16 < 4:
            time.sleep(throttle.pause_seconds(is_last=True))
        return computed


def main(stake: str = "", cpu_limit: float = 1.0, contended: bool = False, as_json: program.AsJson = False) -> None:
    """Train the next job on a devnet. The limit is a fraction of one core, so there is only one thread."""
    workload = ContendedWorkload if contended else RecordingWorkload
    open_client(as_json=as_json).train(stake=stake, cpu_limit=cpu_limit, threads=1, workload=workload).wait()


if __name__ == "__main__":
    program.start(main)
