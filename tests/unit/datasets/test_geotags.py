"""A published photo has no position, and looks exactly as before."""

import io
import zlib

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import ExifTags, Image, PngImagePlugin

from hydra_node.datasets import images
from hydra_node.datasets.readers import geotags
from tests.support.ipfs.datasets import create, picture

XMP = b'<rdf:Description exif:GPSLatitude="my home"><exif:GPSLongitude>my home</exif:GPSLongitude></rdf:Description>'
IMAGE = Image.frombytes("RGB", (10, 8), bytes(range(240)))


def photo(kind, **options) -> bytes:
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    exif[ExifTags.IFD.GPSInfo] = {ExifTags.GPS.GPSMapDatum: "my home town"}
    IMAGE.copy().save(file := io.BytesIO(), kind, exif=exif.tobytes(), xmp=XMP, **options)
    return file.getvalue()


@pytest.mark.parametrize(
    ("kind", "options", "stored_as"),
    [
        *((kind, {}, kind) for kind in ("JPEG", "PNG", "WEBP", "AVIF", "TIFF")),
        ("JPEG", {"comment": photo("JPEG")}, "JPEG"),  # like a preview with metadata of its own
        ("MPO", {"save_all": True, "append_images": [IMAGE]}, "MPO"),
        ("TIFF", {"big_tiff": True}, "PNG"),
    ],
)
def test_the_position_goes_and_the_upright_pixels_stay(kind, options, stored_as):
    original = photo(kind, **options)
    cleaned = geotags.remove(original)
    assert b"my home" in original and b"my home" not in cleaned
    assert images.decode(cleaned).tobytes() == images.decode(original).tobytes()
    with images.open_lazily(cleaned) as image:
        assert image.format == stored_as and ExifTags.IFD.GPSInfo not in image.getexif()


def test_compressed_metadata_goes_too():
    metadata = PngImagePlugin.PngInfo()
    metadata.add_itxt("XML:com.adobe.xmp", XMP.decode(), zip=True)
    IMAGE.save(file := io.BytesIO(), "PNG", pnginfo=metadata)
    assert zlib.compress(XMP) in file.getvalue() and zlib.compress(XMP) not in geotags.remove(file.getvalue())


def test_datasets_publish_no_position_in_any_column(tmp_path):
    cells = [{"bytes": photo("JPEG")}, {"bytes": picture()}]
    pq.write_table(pa.table({"image": cells, "album": [cells, []], "label": ["a", "b"]}), tmp_path / "a.parquet")
    data, report = create(tmp_path / "a.parquet")
    assert "my home" not in str(list(data)) and "removed the GPS position from 2 photo(s)" in report
    assert data.take([1])[0]["image"] == picture()
