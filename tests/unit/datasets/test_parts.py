"""The times of a part of a recording are read in the unit that their columns' names say."""

import pytest

from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import parts
from tests.support.ipfs.datasets import create, write_files
from tests.support.recordings import tone

TALK = tone(333, seconds=7)
ELAN = {
    "hh:mm:ss.ms": lambda seconds: f"00:00:{seconds:06.3f}",
    "ss.msec": str,
    "msec": lambda seconds: str(round(1000 * seconds)),
    "PAL": lambda seconds: f"00:00:{int(seconds):02}:{int(seconds % 1 * 25):02}",
    "NTSC": lambda seconds: f"00:00:{int(seconds):02}:{int(seconds % 1 * 30):02}",
}


def elan_export(folder, units, ends=("End Time", "Duration"), name="talk.csv"):
    """Write two parts, from 0.5 s to 3 s and from 3.5 s to 6 s, with each time in each of the units."""
    columns = [(time, unit) for time in ("Begin Time", *ends) for unit in units]
    rows = [['"#file:///D:/talk.wav -- offset: 0, duration: 00:00:07.000 / 7.000 / 7000"'], []]
    rows.append([*(f"{time} - {unit}" for time, unit in columns), "text", "File"])
    for start in (0.5, 3.5):
        times = {"Begin Time": start, "End Time": start + 2.5, "Duration": 2.5}
        rows.append([*(ELAN[unit](times[time]) for time, unit in columns), "good morning", "talk.wav"])
    return write_files(folder, {name: "\n".join(map("\t".join, rows)), "talk.wav": audio.encode(TALK)})


def assert_has_the_parts(data):
    assert [row["File"].tolist() for row in data] == [TALK[8000:48_000].tolist(), TALK[56_000:96_000].tolist()]


@pytest.mark.parametrize("unit", ["hh:mm:ss.ms", "ss.msec", "msec"])
@pytest.mark.parametrize("end", ["End Time", "Duration"])
@pytest.mark.parametrize("is_named", [False, True])
def test_each_of_elans_formats_gives_the_same_parts(tmp_path, unit, end, is_named):
    named = f"Begin Time - {unit},{end} - {unit}" if is_named else ""
    assert_has_the_parts(create(elan_export(tmp_path, [unit], [end]), parts=named)[0])


def test_an_export_as_text_with_all_formats_is_read_by_one_without_frames(tmp_path):
    assert_has_the_parts(create(elan_export(tmp_path, [*reversed(ELAN)], name="talk.txt"))[0])


@pytest.mark.parametrize("unit", ["PAL", "NTSC"])
def test_frames_are_refused(tmp_path, unit):
    with pytest.raises(InvalidDataError, match=r"counts frames.*ss\.msec"):
        create(elan_export(tmp_path, [unit]))


@pytest.mark.parametrize(
    "times",
    [
        {"Start (s)": "30", "End (s)": "45"},
        {"start [ms]": "30000", "end [ms]": "45000.0"},
        {"startMillis": "30000", "durationMillis": "15000"},
        {"startms": "30000", "endms": "45000"},
        {"start_us": "30000000", "end_us": "45000000"},
        {"start_min": "0,5", "end_min": "0,75"},
        {"Start (mm:ss)": "0:30", "End (mm:ss)": "00:45.0"},
        {"start": "30s", "end": "45000 ms"},
        {"start_sec": "30", "duration_ms": "15000"},
    ],
)
def test_usual_columns_are_found_with_their_unit(times):
    assert parts.find_columns(["text", *times]) == list(times)
    assert parts.to_excerpt(times) == (30, 45)


@pytest.mark.parametrize("times", [{"t_min": "30", "t_max": "45"}, {"ms_from": "30000", "ms_to": "45000"}])
def test_named_columns_have_their_unit_too(times):
    assert parts.to_excerpt(times) == (30, 45)


@pytest.mark.parametrize(
    ("times", "reason"),
    [
        ({"start_frame": "3", "end_frame": "28"}, "counts frames"),
        ({"start": "00:00:01:12", "end": "00:00:03:00"}, "counts frames"),
        ({"start_ms": "1,500", "end_ms": "4,000"}, "thousands separator"),
        ({"start_ms": "0.5", "end_ms": "3"}, "too short"),
        ({"start (hh:mm:ss)": "0.00035", "end (hh:mm:ss)": "0.1"}, "no clock time"),
        ({"start": "00:01:500", "end": "00:03:000"}, "no time"),
    ],
)
def test_times_of_an_unclear_unit_are_refused(times, reason):
    with pytest.raises(InvalidDataError, match=reason):
        parts.to_excerpt(times)
