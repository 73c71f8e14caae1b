"""Random fault injection (SIGKILL, SIGSTOP, SIGTERM, restart) for `stake-and-train` processes."""

import asyncio
import random
import signal
import sys
import time
from collections.abc import Iterator

from hydra_node.chain.wallet.keystore import Kdf, WalletStore
from hydra_node.devnet.accounts import dev_accounts
from hydra_node.devnet.chains import DEV_MNEMONIC
from tests.support.training.trainers import HYDRA, STAKE, Event, TrainerProcess, World, run

PASSWORD = "chaos"


class Trainer:
    """One trainer across all of its restarts."""

    def __init__(self, world: World, account: int) -> None:
        self.name = f"trainer-{account}"
        self.processes: list[TrainerProcess] = []
        self.stopped = False
        self._world = world
        self._folder = world.folder / self.name
        self._folder.mkdir()
        key = dev_accounts(DEV_MNEMONIC, account + 1)[account].key
        WalletStore(self._folder / "keystore", kdf=Kdf.LIGHT).import_key("me", key, PASSWORD)
        (self._folder / "password").write_text(PASSWORD)

    @property
    def running(self) -> bool:
        return bool(self.processes) and self.processes[-1].process.returncode is None

    async def start(self, *arguments: str) -> None:
        """Start a process. `arguments` follow the default options, and so override them."""
        world, folder = self._world, self._folder
        options = {
            "--stake": f"{STAKE // HYDRA} HYDRA",
            "--rpc": world.rpc_url,
            "--deployment": str(world.deployment),
            "--password-file": str(folder / "password"),
            "--data-dir": str(folder),
            "--bootstrap": str(world.host.address),
            "--cpu-limit": "0.02",
        }
        words = [word for pair in options.items() if pair[0] not in arguments for word in pair]
        command = [sys.executable, "-m", "hydra_node", "stake-and-train", "--wallet", "me", "--yes", "--json", *words]
        self.processes.append(await run(["env", f"HYDRA_KEYSTORE={folder / 'keystore'}", *command, *arguments], folder))
        world.trainers.append(self.processes[-1])

    async def wait_for_step(self) -> None:
        """Wait until the current process completes another step."""
        process = self.processes[-1]
        done = len(process.steps())
        await process.wait_for(lambda _: len(process.steps()) > done, 300)

    def steps(self) -> Iterator[Event]:
        return (event for process in self.processes for event in process.steps())


async def faults(trainers: list[Trainer], count: int, seed: int) -> None:
    """Inject `count` random faults and recoveries while keeping a majority running, then restore all trainers."""
    rng, injected = random.Random(seed), 0
    began = time.monotonic()
    recovering: dict[Trainer, asyncio.Task[None]] = {}
    while injected < count:
        for trainer in [trainer for trainer, back in recovering.items() if back.done()]:
            await recovering.pop(trainer)
        down = [trainer for trainer in trainers if trainer.stopped or not trainer.running]
        present = [trainer for trainer in trainers if trainer not in down and trainer not in recovering]
        if len(down) + len(recovering) < (len(trainers) - 1) // 2 and (not down or rng.random() < 0.6):
            trainer = rng.choice(present)
            what = rng.choice((signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM))
            trainer.processes[-1].process.send_signal(what)
            trainer.stopped = what is signal.SIGSTOP
            if not trainer.stopped:
                await trainer.processes[-1].process.wait()
            action = what.name
        elif down:
            trainer = rng.choice(down)
            action = "SIGCONT" if trainer.stopped else "start"
            if trainer.stopped:
                trainer.processes[-1].process.send_signal(signal.SIGCONT)
                trainer.stopped = False
            else:
                await trainer.start()
            recovering[trainer] = asyncio.create_task(trainer.wait_for_step())
        else:
            await asyncio.wait(recovering.values(), return_when=asyncio.FIRST_COMPLETED)
            continue
        injected += 1
        at = [max((event["step"] for event in each.steps()), default=-1) for each in trainers]
        print(f"{injected:3} after {time.monotonic() - began:.0f} s, steps {at}: {trainer.name} {action}", flush=True)
        # The remaining trainers must keep making progress.
        await rng.choice([trainer for trainer in present if trainer.running and not trainer.stopped]).wait_for_step()
    for trainer in trainers:
        if trainer.stopped:
            trainer.processes[-1].process.send_signal(signal.SIGCONT)
        elif not trainer.running:
            await trainer.start()
    await asyncio.gather(*recovering.values())
