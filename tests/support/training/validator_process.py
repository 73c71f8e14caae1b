"""Validator subprocess: `python validator_process.py OPTIONS.json`. Prints events as JSON lines."""

import asyncio
import json
import signal
import sys
from pathlib import Path
from typing import Any

from examples.demo.adversaries.validator import validator_class
from hydra_node.chain.contracts.client import connect
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.devnet.accounts import dev_accounts
from hydra_node.devnet.chains import DEV_MNEMONIC
from hydra_node.events import Event
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs import certification_timing
from hydra_validator.committee.agent import JobAgent
from hydra_validator.committee.judge import Services
from hydra_validator.validator import Validator


def report(event: Event) -> None:
    sys.stdout.write(event.to_json() + "\n")
    sys.stdout.flush()


async def main(options: dict[str, Any]) -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)  # type: ignore[union-attr]  # there is one
    folder = Path(options["folder"])
    certification_timing.MAX_SEGMENT_STEPS = options.get("max_segment_steps", certification_timing.MAX_SEGMENT_STEPS)
    wallet = Wallet.from_key(dev_accounts(DEV_MNEMONIC, options["account"] + 1)[options["account"]].key)
    client = connect(options["rpc"], Path(options["deployment"]), wallet, folder)
    agent = validator_class(options["adversary"]) if options.get("adversary") else JobAgent
    async with Host.start(folder, bootstrap=options["bootstrap"]) as host:
        services = Services.create(host, client, report)
        await Validator(services, SecretStore(folder / "secrets"), options["stake"], agent_class=agent).run()


if __name__ == "__main__":
    try:
        asyncio.run(main(json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))))
    except asyncio.CancelledError:
        sys.exit(130)
