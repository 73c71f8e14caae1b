"""Recognize the columns that say how a row was collected: row numbers, IDs, timestamps, and a tool's own fields.

A model that reads them can score well for the wrong reason, such as a file that is sorted by its label.
"""

import math
import re
from collections.abc import Mapping

from hydra_node.datasets.readers import column_names
from hydra_node.datasets.readers.profile import ColumnProfile

_SUBMISSION = (
    r"(\w+_)?(response|submission|submitter|instance|annotation|collector)_?id|record_id|annotator"
    r"|submi(t|ssion)_?(date|time)"
)
"""The names that only a table of submitted forms or annotations has."""
_COLLECTION = (
    r"(start|end|recorded|lead)_?(time|date)?|today|duration.*|progress|finished|status|key|edits|seed|token|e_?mail.*"
    r"|(user|instance|first|last|meta_instance)?_?name|(\w+_)?(version|complete|hash)|agreement|review_state|last_?page"
    r"|(device|subscriber)_?id|ip_?addr(ess)?|(user|start)_?language|(audit|recipient|attachments|distribution).*"
    r"|location_(lat|long)itude|.*(captcha|event_name).*"
)
"""The names that, in such a table, more often say how a row was collected than what was answered."""
_INDEX = r"id|idx|index|[ug]uid|rownames|unnamed_\d+|index_level_\d+|row_?(id|index|no|num|number)"
_PROVENANCE = r"contributor_id|review_result"
"""The columns that Hydra adds to the export of a campaign."""
_KEY = (
    r".+_(id|uuid)|id_.+|(user|customer|patient|record|respondent)id|#|№|n[°º]|(s|sl|sr|lfd)_?n[or]|n[or]|row"
    r"|(serial|case|record|respondent)_(no|number)|identifi(er|ant|cador)|номер|序号|编号|番号|번호"
)
_SUBMISSION_TIME = (
    r"time_?stamp|(date_)?(created|updated|modified|submitted|submission|completed)(_(at|on|date|time))?"
    r"|completion_time|last_modified(_time)?|zeitstempel|horodat(eur|age)|marca_(temporal|de_tiempo)|tijdstempel"
    r"|carimbo_de_data_hora|informazioni_cronologiche|sygnatura_czasowa|zaman_damgas.|cap_waktu|dấu_thời_gian"
    r"|отметка_времени|позначка_часу|タイムスタンプ|时间戳记?|時間戳記|提交时间|타임스탬프|طابع_زمني|ประทับเวลา|टाइमस्टैम्प"
)
_EVENT_TIME = r".*(date|time|day|_at).*"
# Not `values.is_date`: a timestamp must be recognized even in a form that cannot be read, such as with "午後".
_MOMENT = re.compile(
    r"\D{0,20}\d{1,4}\D{1,14}\d{1,4}(\D{1,3}\d{1,4})?\D{1,8}\d\d?[:.](?P<minute>\d\d)([:.](?P<second>\d\d))?.{0,20}"
)
_UNIX_TIME = re.compile(r"1\d{9}(\d{3}|\.\d+)?")
_MIN_ROWS = 20  # fewer values can form a pattern by chance
_YEARS = range(1500, 2200)


def find(profiles: Mapping[str, ColumnProfile]) -> set[str]:
    """Return the names of a table's columns that only record how a row was collected, such as IDs and timestamps.

    Both the name and the values of a column count. A model does not read such columns unless the user asks for it.
    """
    cells = {name: profile for name, profile in profiles.items() if profile.kind not in ("image", "audio")}
    return {name for name, profile in cells.items() if _is_bookkeeping(name, profile)}


def find_suspects(profiles: Mapping[str, ColumnProfile]) -> list[str]:
    """Return the columns that may be IDs, timestamps or a survey tool's own fields, about which the user must decide.

    They are the leading columns whose values look like row numbers or timestamps, whatever their names' language. In a
    table of submitted forms, they are also those with a name such as `duration` or `_status`. The columns that `find`
    returns are not included.
    """
    known = find(profiles)
    suspects = []
    if any(name.startswith("_") or column_names.matches(f"{_SUBMISSION}|completion_time", name) for name in known):
        named = [name for name in profiles if name.startswith("_") or column_names.matches(_COLLECTION, name)]
        suspects = [name for name in named if name not in known]
    for name, profile in profiles.items():
        if name in known or name in suspects:
            continue
        is_timestamp = _has_timestamps(profile) and not column_names.matches(_EVENT_TIME, name)
        if len(profile.names) < _MIN_ROWS or not (is_timestamp or _counts_rows(profile)):
            break
        suspects.append(name)
    return suspects


def _is_bookkeeping(name: str, profile: ColumnProfile) -> bool:
    if column_names.matches(f"{_INDEX}|{_SUBMISSION}|{_PROVENANCE}", name):
        return True
    if column_names.matches(_KEY, name):
        # A key that many rows share, such as a shop's, is a category. "NO" may also be a measured gas.
        is_mostly_unique = len(profile.names) > min(profile.max_names, 0.9 * profile.scalars)
        return is_mostly_unique and not profile.is_prose and not profile.counts["fraction"]
    return column_names.matches(_SUBMISSION_TIME, name) and _has_timestamps(profile)


def _moments(profile: ColumnProfile) -> list[re.Match[str]]:
    """Return the values that are a date with a time of day, or none unless most are."""
    found = list(filter(None, map(_MOMENT.fullmatch, profile.names)))
    return found if len(found) > 0.9 * len(profile.names) else []


def _has_timestamps(profile: ColumnProfile) -> bool:
    """Tell the moments at which people sent something from the round times of a series of measurements."""
    if all(map(_UNIX_TIME.fullmatch, profile.names)):
        return any(float(each) % 300 for each in profile.names)
    return any(int(each["minute"]) % 5 or int(each["second"] or 0) for each in _moments(profile))


def _counts_rows(profile: ColumnProfile) -> bool:
    """Return whether the values have the range and the variance of consecutive positive integers, other than years."""
    count = profile.counts["number"]
    if profile.counts["fraction"] or profile.low < 1 or profile.high - profile.low + 1 != count:
        return False
    are_years = int(profile.low) in _YEARS and int(profile.high) in _YEARS
    return not are_years and math.isclose(profile.squares / count, (count**2 - 1) / 12)
