"""Fine-tuning and evaluation with transformers, peft and torch.optim alone: the baseline of `benchmarks.finetune`.

It takes the source rows, hyperparameters and initial weights of a job, and does its own preprocessing.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from transformers.pytorch_utils import Conv1D

from harness.job_data import JobData
from hydra_node.compute.spec import AdamWSpec
from hydra_node.datasets import images
from hydra_node.datasets.columns import Row, with_role
from hydra_node.models.huggingface import trainable_tokens
from hydra_node.models.recipe import Task

IGNORE = -100
MICRO_BATCH = 32
MICRO_BATCH_TOKENS = 768
CLASSES: dict[Task, Any] = {
    Task.CAUSAL_LM: transformers.AutoModelForCausalLM,
    Task.TEXT_CLASSIFICATION: transformers.AutoModelForSequenceClassification,
    Task.REGRESSION: transformers.AutoModelForSequenceClassification,
    Task.IMAGE_CLASSIFICATION: transformers.AutoModelForImageClassification,
}
Example = dict[str, Any]


class PlainModel:
    """The model in a `from_pretrained` folder, with the folder's tokenizer or image processor and label names."""

    def __init__(self, folder: Path, data: JobData) -> None:
        self.data, self.settings = data, data.recipe
        self.task = data.recipe.task
        self.generative, self.vision = self.task.generates, self.task is Task.IMAGE_CLASSIFICATION
        self.model = CLASSES[self.settings.task].from_pretrained(folder, dtype=torch.float32)
        loader: Any = transformers.AutoImageProcessor if self.vision else transformers.AutoTokenizer
        self.processor = loader.from_pretrained(folder, **({} if self.vision else {"padding_side": "right"}))
        self.scale, self.offset = data.recipe.output_scaling or (1.0, 0.0)
        if self.task is Task.REGRESSION:
            self._standardize_output()

    def train(self, note: Callable[[str], None]) -> None:
        """Train on the job's batches with dropout off, as jobs do."""
        self._select_trainable()
        self.model.eval()
        adam, steps = self.data.spec.optimizer, self.data.spec.steps
        assert isinstance(adam, AdamWSpec) and adam.schedule == "linear"
        parameters = [each for each in self.model.parameters() if each.requires_grad]
        size = sum(each.numel() for each in parameters)
        note(f"plain: training {size:,} parameters (job: {self.data.spec.parameters:,})")
        optimizer = torch.optim.AdamW(parameters, adam.lr, (adam.beta1, adam.beta2), adam.eps, adam.weight_decay)
        scheduler = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda step: min(1, (step + 1) / (adam.warmup + 1)) * (1 - step / steps)
        )
        for step, rows in enumerate(self.data.batches):
            batches = list(self._micro_batches(rows))
            total, mean = sum(targets for _, targets in batches), 0.0
            for batch, targets in batches:
                loss = self.model(**batch).loss * targets / total
                loss.backward()
                mean += loss.item()
            torch.nn.utils.clip_grad_norm_(parameters, self.data.spec.max_grad_norm)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            if step % 5 == 0:
                note(f"plain: step {step}: loss {mean:.4f}")

    @torch.no_grad()
    def evaluate(self) -> dict[str, float]:
        """Return the held-out loss per label or token and, for a classifier, the accuracy."""
        classifies = not self.generative and self.task is not Task.REGRESSION
        loss = correct = total = 0
        for batch, targets in self._micro_batches(self.data.held_out):
            output = self.model(**batch)
            loss += output.loss.item() * targets
            if classifies:
                correct += int((output.logits.argmax(-1) == batch["labels"]).sum())
            total += targets
        return {"loss": loss / total} | ({"accuracy": correct / total} if classifies else {})

    def weights(self) -> torch.Tensor:
        """Merge any adapters into the model and return a copy of all parameters as one vector."""
        if isinstance(self.model, peft.PeftModel):
            if self.settings.trained_tokens:
                _merge_token_rows(self.model)
            self.model = self.model.merge_and_unload()
        return torch.cat([each.detach().flatten() for _, each in sorted(self.model.named_parameters())])

    @torch.no_grad()
    def _standardize_output(self) -> None:
        """An export predicts in the labels' unit, whereas training and its loss use standardized labels."""
        *_, head = (layer for layer in self.model.modules() if isinstance(layer, torch.nn.Linear))
        head.weight.div_(self.scale)
        if head.bias is not None:
            head.bias.sub_(self.offset).div_(self.scale)

    def _select_trainable(self) -> None:
        model, rank = self.model, self.settings.lora
        backbone = {each for name, each in model.base_model.named_parameters() if not name.startswith("pooler.")}
        head = [] if rank and self.generative else [each for each in model.parameters() if each not in backbone]
        if rank:
            linear = {name: each for name, each in model.named_modules() if isinstance(each, torch.nn.Linear | Conv1D)}
            output = model.get_output_embeddings()
            transposed = any(isinstance(layer, Conv1D) for layer in linear.values())
            targets = [name for name, layer in linear.items() if layer.weight in backbone and layer is not output]
            self.model = peft.get_peft_model(
                model, peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=targets, fan_in_fan_out=transposed)
            )
            if self.settings.trained_tokens:
                trainable_tokens.make_trainable(model, self.settings.trained_tokens)
            adapters = {name: torch.from_numpy(each) for name, each in self.data.adapters.items()}
            unexpected = self.model.load_state_dict(adapters, strict=False).unexpected_keys
            assert not unexpected, unexpected
        elif self.settings.head_only:
            model.requires_grad_(False)
        for name, parameter in self.model.named_parameters():
            if parameter in set(head):  # the layers below a fitted output layer stay frozen
                parameter.requires_grad_(name in self.data.trained)

    def _micro_batches(self, rows: Sequence[tuple[Row, int]]) -> Iterator[tuple[Example, int]]:
        """Yield model inputs of similar length, each with its number of predicted labels or tokens."""
        examples = [self._example(*each) for each in rows]
        examples.sort(key=lambda example: -len(example.get("input_ids", ())))
        pad = transformers.DataCollatorForSeq2Seq if self.generative else transformers.DataCollatorWithPadding
        collate: Any = torch.utils.data.default_collate if self.vision else pad(self.processor)
        while examples:
            size = MICRO_BATCH if self.vision else max(1, MICRO_BATCH_TOKENS // len(examples[0]["input_ids"]))
            batch, examples = collate(examples[:size]), examples[size:]
            labels = batch["labels"][:, 1:] if self.task is Task.CAUSAL_LM else batch["labels"]
            targets = int((labels != IGNORE).sum()) if self.generative else len(labels)
            if targets:
                yield batch, targets

    def _values(self, row: Row, role: str, *kinds: str) -> list[Any]:
        return [row[column.name] or "" for column in self.data.columns if column.role == role and column.kind in kinds]

    def _label(self, row: Row) -> Any:
        [column] = with_role(self.data.columns, "label")
        if column.kind == "number":
            return (row[column.name] - self.offset) / self.scale
        return self.model.config.label2id[column.names[row[column.name]]]

    def _example(self, row: Row, window: int) -> Example:
        limit = {"truncation": True, "max_length": self.data.max_length}
        if self.task is Task.CAUSAL_LM:
            return self._language_example(row, window)
        label = self._label(row)
        if self.vision:
            image = images.decode(*self._values(row, "input", "image"))
            return {"pixel_values": self.processor(image, return_tensors="pt")["pixel_values"][0], "labels": label}
        texts = self._values(row, "input", "text")
        return {**self.processor(*texts, **limit), "labels": label}

    def _language_example(self, row: Row, window: int) -> Example:
        tokenizer, length = self.processor, self.data.max_length
        prompts, completions, inputs = (
            self._values(row, role, "text", "messages") for role in ("prompt", "completion", "input")
        )
        system = list(filter(None, self._values(row, "system", "text")))
        [answer] = completions or inputs
        prompt = "\n\n".join(each for each in prompts if each and isinstance(each, str))
        if not prompts and isinstance(answer, str):
            ids = labels = tokenizer.encode(answer + tokenizer.eos_token)[window * (length - 1) :]
        elif tokenizer.chat_template:
            messages = [message for each in prompts if isinstance(each, list) for message in each]
            messages += [{"role": "user", "content": prompt}] if prompt or (prompts and not messages) else []
            messages += [{"role": "assistant", "content": answer}] if isinstance(answer, str) else answer
            ids, labels = self._conversation([{"role": "system", "content": each} for each in system] + messages)
        else:
            prompt = "\n\n".join([*system, prompt])
            prompt += "" if prompt[-1:].isspace() or answer[:1].isspace() else "\n"
            encoded = tokenizer(prompt + answer + tokenizer.eos_token)
            ids, first = encoded["input_ids"], encoded.char_to_token(len(prompt)) or len(tokenizer.encode(prompt))
            labels = [IGNORE] * first + ids[first:]
        return {"input_ids": ids[:length], "labels": labels[:length]}

    def _conversation(self, messages: list[dict[str, str]]) -> tuple[list[int], list[int]]:
        def tokens(count: int, **options: bool) -> list[int]:
            return list(self.processor.apply_chat_template(messages[:count], return_dict=False, **options))

        ids = tokens(len(messages))
        labels = [IGNORE] * len(ids)
        for turn, message in enumerate(messages):
            if turn and message["role"] == "assistant":
                response = slice(len(tokens(turn, add_generation_prompt=True)), len(tokens(turn + 1)))
                labels[response] = ids[response]
        return ids, labels


def compare(folder: Path, data: JobData, add: Callable[..., None], note: Callable[[str], None]) -> dict[str, bool]:
    """Train `folder/initial` with plain transformers, and return by name the checks of `folder/model` against it.

    `add(contender, **figures)` receives each result as it arrives, and `note` the progress.
    """
    note("evaluating the exported and the initial model")
    exported = PlainModel(folder / "model", data)
    hydra = exported.evaluate()
    add("hydra", **hydra)
    untrained = PlainModel(folder / "initial", data)
    start = untrained.evaluate()
    add("start", **start)
    initial = untrained.weights()
    del untrained
    # A job's time includes no evaluation, so neither does this.
    started, cpu_at_start = time.monotonic(), time.process_time()
    model = PlainModel(folder / "initial", data)
    model.train(note)
    add("plain", seconds=time.monotonic() - started, cpu_seconds=time.process_time() - cpu_at_start)
    plain = model.evaluate()
    add("plain", samples=sum(map(len, data.batches)), **plain)
    final = model.weights()
    add("hydra", distance=float(final.dist(exported.weights()) / final.dist(initial)))
    if "accuracy" not in plain:
        return {
            "within 1% of plain": abs(hydra["loss"] / plain["loss"] - 1) <= 0.01,
            "5% better than the start": hydra["loss"] <= 0.95 * start["loss"],
        }
    return {
        "within 1 point of plain": abs(hydra["accuracy"] - plain["accuracy"]) <= 0.01,
        "5 points better than the start": hydra["accuracy"] >= start["accuracy"] + 0.05,
    }


def _merge_token_rows(model: Any) -> None:
    """Add what was learned since `trainable_tokens.make_trainable` to the model's weights, and restore its layers."""
    output = model.get_output_embeddings()
    embedding = model.get_input_embeddings()
    with torch.no_grad():
        output.weight[output.tokens] += output.change
    model.set_output_embeddings(output.base_layer)
    if isinstance(embedding, type(output)):
        model.set_input_embeddings(embedding.base_layer)
