"""A published photo says neither where nor by whom it was taken, and looks exactly as before."""

import io
import zlib

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import ExifTags, Image, PngImagePlugin

from hydra_node.datasets import images
from hydra_node.datasets.readers import photo_metadata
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
    cleaned = photo_metadata.remove(original)
    assert b"my home" in original and b"my home" not in cleaned
    assert images.decode(cleaned).tobytes() == images.decode(original).tobytes()
    with images.open_lazily(cleaned) as image:
        assert image.format == stored_as and ExifTags.IFD.GPSInfo not in image.getexif()


def signed_photo(kind, **options) -> bytes:
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    exif[ExifTags.Base.Artist] = exif[ExifTags.Base.Copyright] = exif[ExifTags.Base.HostComputer] = "Amina Okoro"
    exif[ExifTags.Base.XPAuthor] = b"Amina Okoro"
    exif[ExifTags.IFD.Exif] = {
        ExifTags.Base.BodySerialNumber: "Amina's camera",
        ExifTags.Base.CameraOwnerName: "Amina Okoro",
        ExifTags.Base.MakerNote: b"Amina " * 2000,
    }
    xmp = b'<x:xmpmeta><rdf:Description aux:SerialNumber="Amina 1"><dc:creator>Amina</dc:creator></rdf:Description>'
    IMAGE.copy().save(file := io.BytesIO(), kind, exif=exif.tobytes(), xmp=xmp + b"</x:xmpmeta>", **options)
    return file.getvalue()


def with_segment(jpeg: bytes, marker: bytes, content: bytes) -> bytes:
    return jpeg[:2] + marker + (len(content) + 2).to_bytes(2) + content + jpeg[2:]


def png_with_author() -> bytes:
    metadata = PngImagePlugin.PngInfo()
    metadata.add_text("Author", "Amina Okoro")
    IMAGE.save(file := io.BytesIO(), "PNG", pnginfo=metadata)
    return file.getvalue()


def turned_by_xmp(kind) -> bytes:
    xmp = b'<rdf:Description tiff:Orientation="6" dc:creator="Amina Okoro"></rdf:Description>'
    IMAGE.save(file := io.BytesIO(), kind, xmp=xmp)
    return file.getvalue()


SIGNED = {
    **{kind: (signed_photo(kind), kind) for kind in ("JPEG", "PNG", "WEBP", "AVIF", "TIFF")},
    "frames": (signed_photo("MPO", save_all=True, append_images=[IMAGE], comment="Amina"), "MPO"),
    "progressive": (signed_photo("JPEG", progressive=True, restart_marker_rows=1), "JPEG"),
    "IPTC": (with_segment(photo("JPEG"), b"\xff\xed", b"Photoshop 3.0\0 Amina"), "JPEG"),
    "trailer": (photo("JPEG") + b"a video in which Amina speaks", "JPEG"),
    "BigTIFF": (signed_photo("TIFF", big_tiff=True), "PNG"),
    "GIF": (signed_photo("GIF", comment="Amina"), "PNG"),
    "PNG text": (png_with_author(), "PNG"),
    "turned JPEG": (turned_by_xmp("JPEG"), "JPEG"),
    "turned WEBP": (turned_by_xmp("WEBP"), "WEBP"),
}


@pytest.mark.parametrize("case", SIGNED)
def test_names_and_serial_numbers_go_and_the_upright_pixels_stay(case):
    original, stored_as = SIGNED[case]
    cleaned = photo_metadata.remove(original)
    assert b"Amina" in original and b"Amina" not in cleaned
    assert images.decode(cleaned).tobytes() == images.decode(original).tobytes()
    assert photo_metadata.remove(cleaned) == cleaned
    with images.open_lazily(cleaned) as image:
        assert image.format == stored_as


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP", "AVIF", "TIFF", "GIF", "BMP"])
def test_a_photo_without_metadata_is_unchanged(kind):
    IMAGE.save(file := io.BytesIO(), kind)
    assert photo_metadata.remove(file.getvalue()) == file.getvalue()


def test_a_document_that_is_no_photo_is_unchanged():
    document = b'<rdf:RDF><rdf:Description dc:creator="Amina Okoro"></rdf:Description></rdf:RDF>'
    assert photo_metadata.remove(document) == document


def test_compressed_metadata_goes_too():
    metadata = PngImagePlugin.PngInfo()
    metadata.add_itxt("XML:com.adobe.xmp", XMP.decode(), zip=True)
    IMAGE.save(file := io.BytesIO(), "PNG", pnginfo=metadata)
    assert zlib.compress(XMP) in file.getvalue() and zlib.compress(XMP) not in photo_metadata.remove(file.getvalue())


def test_datasets_publish_no_position_in_any_column(tmp_path):
    cells = [{"bytes": photo("JPEG")}, {"bytes": picture()}]
    pq.write_table(pa.table({"image": cells, "album": [cells, []], "label": ["a", "b"]}), tmp_path / "a.parquet")
    data, report = create(tmp_path / "a.parquet")
    assert "my home" not in str(list(data)) and "removed metadata such as positions and names from 2 photo(s)" in report
    assert data.take([1])[0]["image"] == picture()
