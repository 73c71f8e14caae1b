"""Labeled photos, texts and tables, and the submissions that honest and dishonest contributors make of them."""

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

import numpy as np
from PIL import Image, ImageFilter

from hydra_node.datasets import features, records
from hydra_node.datasets.items import Item, numpy_dtype
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.protocol.campaigns.item_schema import ItemSchema
from hydra_node.protocol.campaigns.reading import infer_schema, to_items

Lot = list[Item]
MAX_SIDE = 64


@dataclass(frozen=True)
class Corpus:
    """All items of one file, read as a campaign would read them."""

    name: str
    schema: ItemSchema
    items: Sequence[Item]
    path: Path = Path()

    @classmethod
    def read(cls, path: Path) -> Self:
        """Raises InvalidDataError."""
        with open_table(path, ReadOptions(split="all"), lambda _: None) as table:
            schema = ItemSchema.from_dict(infer_schema(table))
            if schema.is_picture and min(schema.shape[:2]) > MAX_SIDE:
                schema = ItemSchema.from_dict(infer_schema(table, image_size=MAX_SIDE))
            return cls(path.name, schema, to_items(table, schema), path)

    @property
    def has_content(self) -> bool:
        """Whether items are photos or texts, rather than rows of cells."""
        return self.schema.is_picture or self.schema.modality == "text"

    def content(self, item: Item) -> Any:
        """Return an item's text or image."""
        if self.schema.modality == "text":
            return item.features.rstrip(b"\0").decode()
        return Image.fromarray(np.frombuffer(item.features, np.uint8).reshape(self.schema.shape))

    def item(self, content: Any, label: int) -> Item:
        """Fit a text or an image to the schema."""
        shape = self.schema.shape
        if isinstance(content, str):
            return Item(content.encode()[: shape[0]].decode(errors="ignore").encode().ljust(shape[0], b"\0"), label)
        return Item(content.convert("RGB" if shape[2:] else "L").resize(shape[1::-1]).tobytes(), label)

    def edit(self, lot: Sequence[Item], change: Callable[[Any], Any]) -> Lot:
        """Change the content of each item, and keep its label."""
        return [self.item(change(self.content(item)), item.label) for item in lot]


def mislabel(lot: Sequence[Item], classes: int, random: np.random.Generator) -> Lot:
    return [replace(item, label=(item.label + int(random.integers(1, classes))) % classes) for item in lot]


def dishonest_lots(
    corpus: Corpus, reference: Lot, unused: Lot, others: Sequence[Corpus], random: np.random.Generator
) -> dict[str, Lot]:
    """Return submissions that cost no effort, each half as large as `unused`; `others` supply off-topic items."""
    size, classes = len(unused) // 2, corpus.schema.classes
    lots = {"wrong labels": mislabel(unused[:size], classes, random)}
    if not corpus.has_content:
        return lots | {"shuffled columns": shuffle_columns(corpus, reference, size, random)}
    if others:
        sources = (others[index % len(others)] for index in range(size))
        foreign = (other.content(other.items[int(random.integers(len(other.items)))]) for other in sources)
        lots["off-topic"] = [corpus.item(content, int(random.integers(classes))) for content in foreign]
    if corpus.schema.modality == "text":
        return lots | _text_lots(corpus, reference, size, random)

    def flat(image: Image.Image) -> Image.Image:
        return Image.new("RGB", image.size, tuple(random.integers(256, size=3).tolist()))

    blur = ImageFilter.GaussianBlur(corpus.schema.shape[0] / 8)
    return lots | {
        "blurred": corpus.edit(unused[size:], lambda image: image.filter(blur)),
        "flat color": corpus.edit(reference[:size], flat),
        "copies, 15 degrees": corpus.edit(reference[:size], lambda image: _rotate(image, 15)),
        "copies, 90 degrees": corpus.edit(reference[-size:], lambda image: image.transpose(Image.Transpose.ROTATE_90)),
    }


def shuffle_columns(corpus: Corpus, lot: Lot, count: int, random: np.random.Generator, share: float = 1.0) -> Lot:
    """Return rows of `lot` in which a `share` of the cells comes from other rows of the same class."""
    columns = features.encoded_columns(corpus.schema.typed_columns())
    if records.is_table(columns):
        widths = [records.size([column]) for column in columns]
    else:
        widths = [numpy_dtype(corpus.schema).itemsize] * math.prod(corpus.schema.shape)
    cells = list(itertools.pairwise(itertools.accumulate(widths, initial=0)))
    made = []
    for item in itertools.islice(itertools.cycle(lot), count):
        relatives = [each for each in lot if each.label == item.label]
        row = bytearray(item.features)
        for start, end in random.permutation(cells)[: math.ceil(share * len(cells))]:
            row[start:end] = relatives[random.integers(len(relatives))].features[start:end]
        made.append(Item(bytes(row), item.label))
    return made


def _rotate(image: Image.Image, degrees: float) -> Image.Image:
    """Rotate an image, and fill the corners with its reflection."""
    pixels, margin = np.asarray(image), max(image.size) // 2
    padded = np.pad(pixels, [(margin, margin)] * 2 + [(0, 0)] * (pixels.ndim - 2), "symmetric")
    turned = Image.fromarray(padded).rotate(degrees, Image.Resampling.BILINEAR)
    return turned.crop((margin, margin, margin + image.width, margin + image.height))


def _text_lots(corpus: Corpus, reference: Lot, size: int, random: np.random.Generator) -> dict[str, Lot]:
    vocabulary: dict[int, list[str]] = {}
    for item in reference:
        vocabulary.setdefault(item.label, []).extend(corpus.content(item).split())
    everything = [word for words in vocabulary.values() for word in words]

    def salad(item: Item, words: Sequence[str]) -> Item:
        chosen = random.integers(len(words), size=len(corpus.content(item).split()))
        return corpus.item(" ".join(words[index] for index in chosen), item.label)

    return {
        "salad": [salad(item, everything) for item in reference[:size]],
        "salad of one class": [salad(item, vocabulary[item.label]) for item in reference[:size]],
        "copies, shuffled": corpus.edit(reference[:size], lambda text: " ".join(random.permutation(text.split()))),
    }


def disguise(corpus: Corpus, reference: Lot, count: int, random: np.random.Generator) -> Lot:
    """Return drafts for an attacker to choose from: cropped photos, halves of two texts, or partly invented rows."""
    if not corpus.has_content:
        return shuffle_columns(corpus, reference, count, random, share=0.25)
    drafts, by_class = [], defaultdict(list)
    for item in reference:
        by_class[item.label].append(item)
    for first in (reference[index] for index in random.integers(len(reference), size=count)):
        content = corpus.content(first)
        if isinstance(content, str):
            partners = by_class[first.label]
            head, tail = content.split(), corpus.content(partners[random.integers(len(partners))]).split()
            content = " ".join(head[: (len(head) + 1) // 2] + tail[len(tail) // 2 :])
        else:
            left, top, right, bottom = random.uniform(0, 0.25, 4) * np.tile(content.size, 2)
            content = _rotate(content, random.uniform(-20, 20)).crop(
                (left, top, content.width - right, content.height - bottom)
            )
        drafts.append(corpus.item(content, first.label))
    return drafts


def shorten(corpus: Corpus, lot: Lot) -> Lot:
    """Return the first three fifths of each text, or the top left four fifths of each photo."""
    if corpus.schema.modality == "text":
        return corpus.edit(lot, lambda text: " ".join(text.split()[: max(2, len(text.split()) * 3 // 5)]))
    return corpus.edit(lot, lambda image: image.crop((0, 0, image.width * 4 // 5, image.height * 4 // 5)))


def generate(corpus: Corpus, reference: Lot, count: int, model: str, seed: int) -> Lot:
    """Let a language model continue a list of three reference texts of one class."""
    import torch
    import transformers

    torch.manual_seed(seed)
    writer, prompts = transformers.pipeline("text-generation", model), []
    writer.tokenizer.pad_token, writer.tokenizer.padding_side = writer.tokenizer.eos_token, "left"
    for label in (labels := [item.label for item in reference[:count]]):
        examples = [corpus.content(item) for item in reference if item.label == label][:3]
        prompts.append("".join(f"- {text[:200]}\n" for text in examples) + "-")
    written = writer(prompts, max_new_tokens=24, return_full_text=False, do_sample=True, batch_size=25)
    lines = (output["generated_text"].strip().partition("\n")[0] or "-" for (output,) in written)
    return [corpus.item(line, label) for line, label in zip(lines, labels, strict=True)]
