"""The benchmark's independent baseline sees the same tokens, targets and trainable parameters as a job."""

import json
from pathlib import Path

import pytest

from harness.offline import offline_ipfs
from harness.planning import store_program
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import importing
from hydra_node.datasets.readers import ReadOptions
from hydra_node.models.compiler import draft_model
from hydra_node.models.draft import IGNORE_INDEX
from hydra_node.models.options import TrainingOptions

TURNS = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "hello"}]
ROWS = {
    "a few long documents": [{"text": f"document {n} " * 200} for n in range(9)],
    "completions": [{"prompt": f"twice {n}?", "completion": f"it is {2 * n}"} for n in range(30)],
    "conversations": [{"messages": [{"role": "system", "content": str(n)}, *TURNS * (1 + n % 2)]} for n in range(30)],
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ROWS)
def test_the_baseline_matches_the_job(tmp_path: Path, kind: str) -> None:
    import tokenizers
    import transformers

    from examples.demo.cluster import Outcome
    from harness.job_data import read_job
    from harness.plain_finetune import PlainModel

    base, initial, file = tmp_path / "base", tmp_path / "initial", tmp_path / "rows.jsonl"
    vocabulary = {token: n for n, token in enumerate(sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()))}
    transformers.GPT2Tokenizer(vocab=vocabulary, merges=[]).save_pretrained(base)
    config = transformers.AutoConfig.for_model("gpt2", vocab_size=257, n_embd=8, n_layer=1, n_head=1)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(base)
    file.write_text("\n".join(map(json.dumps, ROWS[kind])))
    options = TrainingOptions(lora=2, steps=1, batch=2, max_length=64, validation_split=0.1)
    ipfs = offline_ipfs(tmp_path)
    source = importing.create(ipfs, str(file), ReadOptions(), license_name="none", report=print)
    spec = store_program(ipfs, draft_model(ipfs, str(base), source, options, print), options)
    data = read_job(ipfs, spec, Outcome(1, [], {}), initial)
    _, held_out = open_samples(ipfs, open_program(ipfs, spec)).split(spec)
    plain = PlainModel(initial, data)
    for row, sample in zip(data.held_out, held_out.batches(1), strict=True):
        ids, labels = sample.tensors["input"][0].tolist(), sample.tensors["label"][0].tolist()
        assert plain._language_example(*row) == {"input_ids": ids, "labels": labels[: len(ids)]}
        assert set(labels[len(ids) :]) <= {IGNORE_INDEX}  # the padding that makes room for many targets
    plain.train(print)
    assert sum(each.numel() for each in plain.model.parameters() if each.requires_grad) == spec.parameters
