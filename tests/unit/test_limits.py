"""The page of limits states those that the code enforces."""

import re

from hydra_node.dashboard import uploads as organizer_uploads
from hydra_node.datasets import audio, columns, images, items
from hydra_node.datasets.readers import values
from hydra_node.datasets.readers.parsing import archives, excel, formats
from hydra_node.datasets.readers.speech import annotation_files
from hydra_node.evaluation import groups, holdout
from hydra_node.gateway.data import uploads
from hydra_node.hosting import network
from hydra_node.jobs import inputs
from hydra_node.models.speech import ngrams
from hydra_node.protocol.campaigns import capacity
from tests.support.paths import ROOT

UNITS = {"MiB": 2**20, "megapixels": 10**6}


def test_each_stated_limit_is_the_enforced_one() -> None:
    page = (ROOT / "docs" / "reference" / "limits.md").read_text(encoding="utf-8")
    cells = " ".join(re.findall(r"\| ([^|]*) \|$", page, re.MULTILINE))
    stated = [int(n.replace(",", "")) * UNITS.get(unit, 1) for n, unit in re.findall(r"(\d[\d,]*) ?([A-Za-z]*)", cells)]
    assert stated == [
        *(columns.MAX_COLUMNS, columns.MAX_ROW_BYTES, formats.MAX_CLASSES, values.MAX_NAME, formats.MAX_JSON_BYTES),
        formats.MAX_JSON_DEPTH,
        *(excel.MAX_UNPACKED_BYTES, images.MAX_PIXELS, audio.MAX_SECONDS, audio._MAX_CHANNELS, audio._RATES[-1]),
        *(annotation_files.MAX_BYTES, archives.FREE_BYTES, archives.MAX_RATIO),
        *(archives.FREE_BYTES, formats._MAX_PARQUET_RATIO),
        *(ngrams.MAX_CHARACTERS, holdout.MAX_ROWS, groups.MAX_GROUPS, holdout.MAX_GROUP_COLUMNS),
        inputs.MAX_NAMED_TRAINERS,
        *(items.MAX_ITEM_BYTES, items.MAX_ITEMS, items.MAX_PAYLOAD_BYTES, uploads.MAX_UPLOAD_BYTES),
        *(capacity.MAX_TOTAL_ITEMS, organizer_uploads.MAX_FILES, network.MAX_PLACES),
    ]
