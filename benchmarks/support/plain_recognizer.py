"""Train a recognizer as one would without Hydra: transformers' `Wav2Vec2BertForCTC`, with PEFT's LoRA on all layers.

The recipe gets every saving that costs its user a line: bfloat16 where the processor has it, frozen weights in that
type, features that are computed once, clips of similar length in one forward pass, and the fused optimizer.
"""

import functools
import math
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from torch.nn.utils.rnn import pad_sequence

from harness.recognizers import Recognizer, Recordings
from hydra_node.models.exported.recognizer import RATE, read_sound
from hydra_node.models.recipe import SPEECH_MODEL
from hydra_node.models.speech.alphabet import Spelling

_ADAPTED_LAYERS = r".*encoder\.layers\.\d+\..*(linear_(q|k|v|out)|intermediate_dense|output_dense)"
_RANK, _BATCH, _MICRO_BATCH, _LEARNING_RATE, _EPOCHS = 16, 8, 2, 5e-4, 4


def train(clips: Recordings, epochs: float | None, most_steps: int | None) -> tuple[Recognizer, float]:
    """Return a recognizer that has learned from the `clips`, and the CPU time that its steps take for one pass."""
    torch.manual_seed(0)
    texts = list(map(Spelling.of(clips.texts).spell, clips.texts))
    letters = ["", *sorted(set("".join(texts)))]
    labels = [torch.tensor([letters.index(each) for each in text]) for text in texts]
    dtype = torch.bfloat16 if torch.cpu._is_avx512_bf16_supported() else torch.float32
    model = _adapted_model(len(letters), dtype)
    extractor = transformers.SeamlessM4TFeatureExtractor()

    @functools.cache
    def features(path: Path) -> torch.Tensor:
        return extractor(read_sound(str(path)), sampling_rate=RATE, return_tensors="pt").input_features[0]

    def forward(paths: Sequence[Path], **targets: torch.Tensor) -> Any:
        inputs = list(map(features, paths))
        mask = pad_sequence([torch.ones(len(each), dtype=torch.long) for each in inputs], batch_first=True)
        with torch.autocast("cpu", torch.bfloat16, enabled=dtype is torch.bfloat16):
            return model(pad_sequence(inputs, batch_first=True).to(dtype), mask, **targets)

    epochs = epochs or _EPOCHS
    order = torch.cat([torch.randperm(len(labels)) for _ in range(math.ceil(epochs))])
    batches = [each.tolist() for each in order[: round(epochs * len(labels))].split(_BATCH)][:most_steps]
    weights = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(weights, _LEARNING_RATE, weight_decay=0.01, fused=True)
    schedule = transformers.get_linear_schedule_with_warmup(optimizer, len(batches) // 10, len(batches))
    seconds = []
    for step, batch in enumerate(batches, 1):
        batch.sort(key=lambda row: len(features(clips.paths[row])))
        started = time.process_time()
        for start in range(0, len(batch), _MICRO_BATCH):
            part = batch[start : start + _MICRO_BATCH]
            padded = pad_sequence([labels[row] for row in part], batch_first=True, padding_value=-100)
            (forward([clips.paths[row] for row in part], labels=padded).loss * len(part) / len(batch)).backward()
        torch.nn.utils.clip_grad_norm_(weights, 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        seconds.append(time.process_time() - started)
        print(f"plain: step {step} of {len(batches)}", file=sys.stderr, flush=True)

    @torch.inference_mode()
    def transcribe(path: Path) -> str:
        return "".join(letters[each] for each in forward([path]).logits[0].argmax(dim=1).unique_consecutive())

    model.eval()
    # The first step also allocates the memory.
    timed = slice(min(1, len(batches) - 1), None)
    pass_seconds = sum(seconds[timed]) * len(labels) / sum(map(len, batches[timed]))
    return (lambda paths: list(map(transcribe, paths))), pass_seconds


def _adapted_model(outputs: int, dtype: torch.dtype) -> Any:
    model = transformers.Wav2Vec2BertForCTC.from_pretrained(
        SPEECH_MODEL,
        dtype=dtype,
        vocab_size=outputs,
        pad_token_id=0,
        add_adapter=True,
        layerdrop=0.0,
        mask_time_prob=0.0,
        ctc_loss_reduction="mean",
        ctc_zero_infinity=True,
    )
    new_layers = ["adapter", "lm_head"]
    lora = peft.LoraConfig(r=_RANK, lora_alpha=2 * _RANK, target_modules=_ADAPTED_LAYERS, modules_to_save=new_layers)
    adapted = peft.get_peft_model(model, lora).train()
    for weight in adapted.parameters():
        if weight.requires_grad:
            weight.data = weight.data.float()
    return adapted
