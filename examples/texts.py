"""Train a text classifier in a swarm, with a Hugging Face-style model that returns its loss.

The model predicts which standard library package a docstring comes from. Start further processes with the address that
the first one prints:

    python examples/texts.py
    python examples/texts.py /ip4/127.0.0.1/tcp/40123/p2p/12D3Koo...
"""

import ast
import sys
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn

import hydra_node

PACKAGES, LENGTH = ("asyncio", "email", "unittest", "concurrent", "importlib", "http"), 200


def docstrings(package: str) -> list[str]:
    files = sorted((Path(ast.__file__).parent / package).glob("*.py"))
    nodes = (node for file in files for node in ast.walk(ast.parse(file.read_text("utf-8"))))
    definitions = (node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef))
    return [text for node in definitions if (text := ast.get_docstring(node))]


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.EmbeddingBag(2**14, 32), nn.Linear(32, len(PACKAGES))

    def forward(self, texts: torch.Tensor, labels: torch.Tensor) -> SimpleNamespace:
        trigrams = (texts[:, :-2] * 961 + texts[:, 1:-1] * 31 + texts[:, 2:]) % 2**14
        logits = self.head(self.embedding(trigrams))
        return SimpleNamespace(logits=logits, loss=nn.functional.cross_entropy(logits, labels))


corpus = [(text, label) for label, package in enumerate(PACKAGES) for text in docstrings(package)]
texts = torch.tensor([list(text.encode()[:LENGTH].ljust(LENGTH)) for text, _ in corpus])
labels = torch.tensor([label for _, label in corpus])
order = torch.randperm(len(corpus), generator=torch.Generator().manual_seed(0))
train, test = order[: -len(corpus) // 5], order[-len(corpus) // 5 :]

torch.manual_seed(0)
optimizer = torch.optim.AdamW((model := Classifier()).parameters(), lr=0.01)
job = hydra_node.SwarmJob("texts", 300, global_batch=128, bootstrap=tuple(sys.argv[1:]))
with hydra_node.Swarm.join(job) as swarm:
    print("address", swarm.address, flush=True)
    for batch in swarm.batches(torch.utils.data.TensorDataset(texts[train], labels[train])):
        loss = model(*batch).loss
        loss.backward()
        swarm.step(optimizer)
        optimizer.zero_grad()
    accuracy = (model(texts[test], labels[test]).logits.argmax(1) == labels[test]).float().mean()
    print(f"{len(train)} texts, {swarm.steps} steps, accuracy {accuracy:.3f}", flush=True)
