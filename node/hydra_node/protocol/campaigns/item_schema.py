"""The format that all items of a campaign share."""

import sys
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from hydra_node.datasets import items, records
from hydra_node.datasets.columns import Column
from hydra_node.datasets.features import encoded_columns
from hydra_node.errors import HydraError
from hydra_node.system.schema import Document

MIN_PICTURE_SIDE = 24


class ItemSchema(Document, frozen=True, kw_only=True):
    """The schema of an item: a feature array and a class index."""

    modality: Literal["tabular", "image", "text"] = "tabular"  # how validators compare items
    dtype: Literal["u1", "f4"]
    shape: Annotated[tuple[int, ...], Meta(min_length=1, max_length=4)]
    scale: Annotated[float, Meta(gt=0, le=sys.float_info.max)]  # divides the features before training and scoring
    classes: Annotated[int, Meta(ge=1, le=100_000)]  # 1 if the items are unlabeled
    columns: tuple[dict[str, Any], ...] = ()  # the named columns that items encode

    @property
    def is_picture(self) -> bool:
        """Whether items are grayscale or RGB images that are large enough to be aligned and embedded."""
        is_gray_or_rgb = len(self.shape) == 2 or self.shape[2:] == (3,)
        return self.modality == "image" and is_gray_or_rgb and min(self.shape[:2]) >= MIN_PICTURE_SIDE

    @property
    def has_replies(self) -> bool:
        """Whether items are conversations or several texts, whose last part must fit the rest."""
        columns = encoded_columns(self.typed_columns())
        return self.modality == "text" and (len(columns) > 1 or columns[0].kind == "messages")

    @property
    def class_names(self) -> tuple[str, ...]:
        """The name of each class; empty if the items are unlabeled."""
        return next((column.names for column in self.typed_columns() if column.role == "label"), ())

    def typed_columns(self) -> tuple[Column, ...]:
        """Return the encoded columns and the label column, if there is one."""
        return items.columns_of(self, msgspec.convert(self.columns, tuple[Column, ...]))

    def _validate(self) -> None:
        if self.modality == "text" and self.dtype != "u1":
            raise ValueError("a text consists of bytes, so its dtype must be u1")
        try:
            if records.is_table(self.typed_columns()) and self.modality != "tabular":
                raise ValueError("numbers and categories need the modality tabular")
        except HydraError as error:
            raise ValueError(str(error)) from error
