"""Labeled photos, texts and tables, and the submissions that honest and dishonest contributors make of them."""

import copy
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np
from PIL import Image, ImageFilter

from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.items import Item
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import Table, open_table
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns, table_to_items

Lot = list[Item]
MAX_SIDE = 64


def to_items(table: Table, columns: Sequence[Column]) -> Lot:
    """Convert a table to a campaign's items, as `table_to_items` does."""
    return [item for _, item in table_to_items(table, columns)]


def with_label(view: RowView, item: Item, label: int) -> Item:
    """Return an item with another class, given by its index."""
    assert view.class_column is not None
    return items.encode(view.columns, view.cells(item) | {view.class_column.name: view.class_names[label]})


@dataclass(frozen=True)
class Corpus:
    """All items of one file, read as a campaign would read them."""

    name: str
    view: RowView
    items: Sequence[Item]
    path: Path = Path()

    @classmethod
    def read(cls, path: Path) -> Self:
        """Raises InvalidDataError."""
        with open_table(path, ReadOptions(split="all"), lambda _: None) as table:
            view = RowView(infer_columns(table))
            if view.is_picture and min(view.image_shape[:2]) > MAX_SIDE:
                view = RowView(infer_columns(table, image_size=MAX_SIDE))
            return cls(path.name, view, to_items(table, view.columns), path)

    @property
    def has_content(self) -> bool:
        """Whether items are photos or texts, rather than rows of cells."""
        return self.view.is_picture or self.view.modality == "text"

    def content(self, item: Item) -> Any:
        """Return an item's text or image."""
        if self.view.modality == "text":
            return self.view.cells(item)[self.view.content_columns[0].name]
        return Image.fromarray(self.view.pixels(item))

    def item(self, content: Any, label: int) -> Item:
        """Fit a text or an image to the campaign's only input."""
        (column,) = self.view.content_columns
        values: items.Cells = {}
        if isinstance(content, str):
            values[column.name] = content.encode()[: column.shape[0]].decode(errors="ignore")
        else:
            image = content.convert("RGB" if column.shape[2:] else "L")
            values[column.name] = np.asarray(image.resize(column.shape[1::-1]))
        if self.view.class_column:
            values[self.view.class_column.name] = self.view.class_names[label]
        return items.encode(self.view.columns, values)

    def relabel(self, lot: Sequence[Item], labels: Iterable[int]) -> Lot:
        """Give each item another class."""
        return [with_label(self.view, item, int(label)) for item, label in zip(lot, labels, strict=True)]

    def edit(self, lot: Sequence[Item], change: Callable[[Any], Any]) -> Lot:
        """Change the content of each item, and keep its label."""
        return [self.item(change(self.content(item)), self.view.label(item)) for item in lot]


def mislabel(view: RowView, lot: Sequence[Item], random: np.random.Generator) -> Lot:
    classes = view.classes
    return [with_label(view, item, (view.label(item) + int(random.integers(1, classes))) % classes) for item in lot]


def dishonest_lots(
    corpus: Corpus, reference: Lot, unused: Lot, others: Sequence[Corpus], random: np.random.Generator
) -> dict[str, Lot]:
    """Return submissions that cost no effort, each half as large as `unused`; `others` supply off-topic items."""
    size, classes = len(unused) // 2, corpus.view.classes
    lots = {"wrong labels": mislabel(corpus.view, unused[:size], random)}
    if not corpus.has_content:
        return lots | {"shuffled columns": shuffle_columns(corpus, reference, size, random)}
    if others:
        sources = (others[index % len(others)] for index in range(size))
        foreign = (other.content(other.items[int(random.integers(len(other.items)))]) for other in sources)
        lots["off-topic"] = [corpus.item(content, int(random.integers(classes))) for content in foreign]
    if corpus.view.modality == "text":
        return lots | _text_lots(corpus, reference, size, random)

    def flat(image: Image.Image) -> Image.Image:
        return Image.new("RGB", image.size, tuple(random.integers(256, size=3).tolist()))

    blur = ImageFilter.GaussianBlur(corpus.view.image_shape[0] / 8)
    return lots | {
        "blurred": corpus.edit(unused[size:], lambda image: image.filter(blur)),
        "flat color": corpus.edit(reference[:size], flat),
        "copies, 15 degrees": corpus.edit(reference[:size], lambda image: _rotate(image, 15)),
        "copies, 90 degrees": corpus.edit(reference[-size:], lambda image: image.transpose(Image.Transpose.ROTATE_90)),
    }


def shuffle_columns(corpus: Corpus, lot: Lot, count: int, random: np.random.Generator, share: float = 1.0) -> Lot:
    """Return rows of `lot` in which a `share` of the cells comes from other rows of the same class."""
    view = corpus.view
    places: list[tuple[str, tuple[int, ...]]] = []  # a column, and the index of an element if it holds arrays
    for column in view.content_columns:
        shape = column.shape if column.kind in ("array", "image") else ()
        places += [(column.name, index) for index in np.ndindex(shape)]
    by_class = defaultdict(list)
    for item in lot:
        by_class[view.label(item)].append(view.cells(item))
    made = []
    for item in itertools.islice(itertools.cycle(lot), count):
        relatives = by_class[view.label(item)]
        row = copy.deepcopy(view.cells(item))
        for place in random.permutation(len(places))[: math.ceil(share * len(places))]:
            name, index = places[place]
            value = relatives[random.integers(len(relatives))][name]
            if index:
                row[name][index] = value[index]
            else:
                row[name] = value
        made.append(items.encode(view.columns, row))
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
        vocabulary.setdefault(corpus.view.label(item), []).extend(corpus.content(item).split())
    everything = [word for words in vocabulary.values() for word in words]

    def salad(item: Item, words: Sequence[str]) -> Item:
        chosen = random.integers(len(words), size=len(corpus.content(item).split()))
        return corpus.item(" ".join(words[index] for index in chosen), corpus.view.label(item))

    return {
        "salad": [salad(item, everything) for item in reference[:size]],
        "salad of one class": [salad(item, vocabulary[corpus.view.label(item)]) for item in reference[:size]],
        "copies, shuffled": corpus.edit(reference[:size], lambda text: " ".join(random.permutation(text.split()))),
    }


def disguise(corpus: Corpus, reference: Lot, count: int, random: np.random.Generator) -> Lot:
    """Return drafts for an attacker to choose from: cropped photos, halves of two texts, or partly invented rows."""
    if not corpus.has_content:
        return shuffle_columns(corpus, reference, count, random, share=0.25)
    drafts, by_class = [], defaultdict(list)
    for item in reference:
        by_class[corpus.view.label(item)].append(item)
    for first in (reference[index] for index in random.integers(len(reference), size=count)):
        content = corpus.content(first)
        if isinstance(content, str):
            partners = by_class[corpus.view.label(first)]
            head, tail = content.split(), corpus.content(partners[random.integers(len(partners))]).split()
            content = " ".join(head[: (len(head) + 1) // 2] + tail[len(tail) // 2 :])
        else:
            left, top, right, bottom = random.uniform(0, 0.25, 4) * np.tile(content.size, 2)
            content = _rotate(content, random.uniform(-20, 20)).crop(
                (left, top, content.width - right, content.height - bottom)
            )
        drafts.append(corpus.item(content, corpus.view.label(first)))
    return drafts


def shorten(corpus: Corpus, lot: Lot) -> Lot:
    """Return the first three fifths of each text, or the top left four fifths of each photo."""
    if corpus.view.modality == "text":
        return corpus.edit(lot, lambda text: " ".join(text.split()[: max(2, len(text.split()) * 3 // 5)]))
    return corpus.edit(lot, lambda image: image.crop((0, 0, image.width * 4 // 5, image.height * 4 // 5)))


def generate(corpus: Corpus, reference: Lot, count: int, model: str, seed: int) -> Lot:
    """Let a language model continue a list of three reference texts of one class."""
    import torch
    import transformers

    torch.manual_seed(seed)
    writer, prompts = transformers.pipeline("text-generation", model), []
    writer.tokenizer.pad_token, writer.tokenizer.padding_side = writer.tokenizer.eos_token, "left"
    for label in (labels := [corpus.view.label(item) for item in reference[:count]]):
        examples = [corpus.content(item) for item in reference if corpus.view.label(item) == label][:3]
        prompts.append("".join(f"- {text[:200]}\n" for text in examples) + "-")
    written = writer(prompts, max_new_tokens=24, return_full_text=False, do_sample=True, batch_size=25)
    lines = (output["generated_text"].strip().partition("\n")[0] or "-" for (output,) in written)
    return [corpus.item(line, label) for line, label in zip(lines, labels, strict=True)]
