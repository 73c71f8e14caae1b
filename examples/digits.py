"""Several processes train one small model on scikit-learn's digits, in a plain PyTorch loop.

The first process prints its address. Others can join with it at any time, and any process can be killed and restarted:

    python examples/digits.py --steps 20000 --folder first
    python examples/digits.py --steps 20000 --folder second --bootstrap /ip4/127.0.0.1/tcp/40123/p2p/12D3Koo...

To accept peers from other machines, start the first process with `--listen 0.0.0.0:0`.
"""

import argparse
import contextlib
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import hydra_node

parser = argparse.ArgumentParser(description="Train a digit classifier in a swarm.")
parser.add_argument("--bootstrap", action="append", default=[], help="address of a running peer")
parser.add_argument("--listen", default="", help="HOST:PORT to listen on")
parser.add_argument("--steps", type=int, default=1000, help="number of steps; must match on all peers")
parser.add_argument("--folder", type=Path, help="directory for the peer key and checkpoints, to resume after a restart")
arguments = parser.parse_args()

torch.set_num_threads(1)
digits = load_digits()
features, labels = torch.tensor(digits.images / 16, dtype=torch.float32), torch.tensor(digits.target)
train, test = TensorDataset(features[:1500], labels[:1500]), (features[1500:], labels[1500:])

torch.manual_seed(0)
model = nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

job = hydra_node.SwarmJob("digits", arguments.steps, global_batch=128, bootstrap=tuple(arguments.bootstrap))
member = hydra_node.Swarm.join(job, listen=arguments.listen, folder=arguments.folder)
# On Ctrl-C this member leaves the swarm and the others continue.
with contextlib.suppress(KeyboardInterrupt), member as swarm:
    print("address", swarm.address, flush=True)

    def report() -> None:
        print(f"step {swarm.steps} loss {swarm.metrics['loss']:.4f} model {swarm.digest.hex()[:16]}", flush=True)

    for images, targets in swarm.batches(train, after_step=report):
        loss = nn.functional.cross_entropy(model(images), targets)
        loss.backward()
        swarm.step(optimizer, metrics={"loss": loss})
    accuracy = (model(test[0]).argmax(1) == test[1]).float().mean()
    print(f"accuracy {accuracy:.3f}", flush=True)
