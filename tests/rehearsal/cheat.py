"""`cheat CHAIN_ID STAKE`: a trainer that computes half of its samples and claims them all, until it is banned."""

import contextlib
import sys
from functools import partial

from examples.demo.adversaries.gradients import Adversary
from examples.demo.adversaries.trainer import CheatingWorkload
from hydra_node import Client, Config
from hydra_node.trainer.agent import BannedError

if __name__ == "__main__":
    client = Client(Config.load(), on_event=lambda event: print(event.to_json() + "\n", end="", flush=True))
    assert client.session.reader.deployment.chain_id == int(sys.argv[1]), "this is not the rehearsal's chain"
    workload = partial(CheatingWorkload, Adversary("partial-batch"))
    with contextlib.suppress(BannedError):
        client.train(stake=sys.argv[2], follow=True, workload=workload).wait()
