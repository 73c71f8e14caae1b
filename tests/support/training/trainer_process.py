"""Trainer subprocess: `python trainer_process.py OPTIONS.json`. Prints events as JSON lines."""

import asyncio
import json
import signal
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from examples.demo.adversaries.gradients import Adversary
from examples.demo.adversaries.trainer import CheatingWorkload
from hydra_node.chain.contracts.client import connect
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.model import Gradient, Model
from hydra_node.compute.engine.workload import TrainingWorkload, WorkerOptions
from hydra_node.devnet.accounts import dev_accounts
from hydra_node.devnet.chains import DEV_MNEMONIC
from hydra_node.errors import HydraError
from hydra_node.events import Event
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs import certification_timing
from hydra_node.trainer import agent, session
from hydra_node.trainer.agent import Trainer
from hydra_node.trainer.options import TrainerOptions
from hydra_node.trainer.selection import JobFinder


def report(event: Event) -> None:
    sys.stdout.write(event.to_json() + "\n")
    sys.stdout.flush()


class SlowWorkload(TrainingWorkload):
    """Stands in for a slow model: it repeats each gradient for as long as the file `flag` exists."""

    def __init__(self, flag: Path, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._flag = flag

    def gradient(self, model: Model, samples: Samples, step: int) -> Gradient:
        if len(samples) and self._flag.exists():
            print(json.dumps({"event": "slow", "step": step}), flush=True)
            while self._flag.exists():
                super().gradient(model, samples, step)
        return super().gradient(model, samples, step)


async def main(options: dict[str, Any]) -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)  # type: ignore[union-attr]  # there is one
    folder = Path(options["folder"])
    certification_timing.MAX_SEGMENT_STEPS = options.get("max_segment_steps", certification_timing.MAX_SEGMENT_STEPS)
    wallet = Wallet.from_key(dev_accounts(DEV_MNEMONIC, options["account"] + 1)[options["account"]].key)
    client = connect(options["rpc"], Path(options["deployment"]), wallet, folder)
    trainer = TrainerOptions(
        folder=folder,
        job_id=options.get("job"),
        stake=options["stake"],
        worker=WorkerOptions(options.get("cpu_limit", 1.0)),
        pause_reason=lambda: "its owner is busy" if (folder / "busy").exists() else "",
        follow="patience" in options,
    )
    if options.get("adversary"):
        trainer = replace(trainer, workload=partial(CheatingWorkload, Adversary.parse(options["adversary"])))
    if options.get("can_slow_down"):
        trainer = replace(trainer, workload=partial(SlowWorkload, folder / "slow"))
        session.grace_seconds = lambda *_: 600.0  # as for a model whose steps take minutes
    if trainer.follow:
        agent.FORMATION_SECONDS, agent.STALL_SECONDS = options["patience"]
    async with Host.start(folder, bootstrap=options["bootstrap"]) as host:
        if trainer.follow:  # so that a job's error ends the process
            finder = JobFinder(host, client, trainer, report)
            while True:
                chosen = await finder.next_job()
                await Trainer(finder, chosen).run()
                finder.release(chosen.job.job_id)
        else:
            await agent.train(host, client, trainer, report)


if __name__ == "__main__":
    try:
        asyncio.run(main(json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))))
    except asyncio.CancelledError:
        sys.exit(130)
    except HydraError as error:
        print(json.dumps({"event": "failed", "message": str(error), "error": type(error).__name__}), flush=True)
        sys.exit(2)
