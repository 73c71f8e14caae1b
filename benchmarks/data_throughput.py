"""What scoring a campaign costs, beside the inference of its models in plain transformers.

    python -m benchmarks.data_throughput PATH... [--items 1000] [--json OUT]

Each PATH is a labeled set of photos or texts. A reference of 500 items and `--items` more from ten contributors are
scored with the default models. If a set is too small, crops of its photos or splices of its texts are added. The
baseline runs the same models in float32 on the same inputs, in padded batches of similar length, and is extrapolated
from at most 1,500 items. Times are CPU time on one thread, without loading; memory is the peak of the process so far.
"""

import argparse
import resource
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from threadpoolctl import threadpool_limits

from benchmarks.campaigns import REFERENCE, read_corpora
from benchmarks.support import lots, result
from benchmarks.support.lots import Corpus, Lot
from hydra_node import allocator
from hydra_node.campaigns.policy import FLUENCY_TOKENS, MAX_TOKENS
from hydra_node.console.campaign_models import load_located, locate_models
from hydra_node.inference import files
from hydra_node.inference.models import IMAGE_SIDE
from hydra_validator.scoring.score import Submission, score_campaign

CONTRIBUTORS, BASELINE_ITEMS, BATCH = 10, 1500, 16


def cpu_seconds(work: Callable[[Any], object], batches: Sequence[Any]) -> float:
    started = time.process_time()
    for batch in batches:
        work(batch)
    return time.process_time() - started


def time_scoring(corpus: Corpus, items: Lot) -> float:
    models = load_located(locate_models(corpus.schema, "", "", lambda _: None), corpus.schema)
    given = [Submission(i, str(i), tuple(items[REFERENCE + i :: CONTRIBUTORS])) for i in range(CONTRIBUTORS)]
    return cpu_seconds(lambda _: score_campaign(items[:REFERENCE], given, corpus.schema, seed=1, models=models), [0])


@torch.inference_mode()
def time_inference(corpus: Corpus, items: Lot) -> float:
    inputs = [corpus.content(item) for item in items]
    if corpus.schema.is_picture:
        model = transformers.AutoModel.from_pretrained(files.IMAGE_ENCODER)
        pixels = np.stack([image.convert("RGB").resize((IMAGE_SIDE, IMAGE_SIDE)) for image in inputs])
        return cpu_seconds(lambda batch: model(batch.permute(0, 3, 1, 2) / 255), torch.from_numpy(pixels).split(BATCH))
    encoding = _time_text_model(transformers.AutoModel, files.TEXT_ENCODER, inputs, MAX_TOKENS)
    return encoding + _time_text_model(transformers.AutoModelForCausalLM, files.LANGUAGE_MODEL, inputs, FLUENCY_TOKENS)


def _time_text_model(kind: Any, name: str, texts: list[str], limit: int) -> float:
    model, tokenizer = kind.from_pretrained(name), transformers.AutoTokenizer.from_pretrained(name)
    ordered = sorted(map(torch.tensor, tokenizer(texts, truncation=True, max_length=limit).input_ids), key=len)
    starts = range(0, len(ordered), BATCH)
    return cpu_seconds(model, [torch.nn.utils.rnn.pad_sequence(ordered[i : i + BATCH], True) for i in starts])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("paths", nargs="+", type=Path)
    parser.add_argument("--items", type=int, default=1000, help="submitted items of each set")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    allocator.retain_freed_memory()
    torch.set_num_threads(1)
    rows, random, count = [], np.random.default_rng(1), REFERENCE + options.items
    for corpus in read_corpora(options.paths):
        items = [corpus.items[index] for index in random.permutation(len(corpus.items))[:count]]
        items += lots.disguise(corpus, items, count - len(items), random)
        with threadpool_limits(1):
            scoring = time_scoring(corpus, items) / count
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
            inference = time_inference(corpus, items[:BASELINE_ITEMS]) / min(count, BASELINE_ITEMS)
        print(f"{corpus.name}: {1000 * scoring:.0f} ms per item, {scoring / inference:.2f}x inference, {peak:.1f} GiB")
        rows += [
            result.row(corpus.name, "hydra", "items_per_s", "1/s", [1 / scoring]),
            result.row(corpus.name, "transformers", "items_per_s", "1/s", [1 / inference]),
            result.row(corpus.name, "hydra", "peak_memory", "GiB", [peak]),
        ]
    result.write(options.json, "data_throughput", rows, ("torch", "transformers", "scikit-learn"))


if __name__ == "__main__":
    main()
