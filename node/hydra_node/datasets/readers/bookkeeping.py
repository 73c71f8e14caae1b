"""Recognize the columns that say how a row was collected: row numbers, IDs, timestamps, and a tool's own fields.

A model that reads them can score well for the wrong reason, such as a file that is sorted by its label.
"""

import math
import re
from collections.abc import Mapping
from typing import NamedTuple

from hydra_node.datasets.readers import headings
from hydra_node.datasets.readers.profile import ColumnProfile


class _Tool(NamedTuple):
    """Patterns of the columns that a tool adds. Its `common` names count only beside a `distinctive` one."""

    distinctive: str
    common: str


_ODK = _Tool(
    "(meta_)?(instance_?id|root_uuid)|deviceid|submission_time|submitter_(id|name)|form(def)?_version",
    "start(time)?|end(time)?|today|username|device_id|simserial|subscriberid|phonenumber|audit(_url)?|key|edits"
    "|submission_date|review_state|attachments_(present|expected)|(meta_)?instance_name",
)
_TOOLS = {
    "ODK, KoboToolbox and SurveyCTO": _ODK,
    "Qualtrics": _Tool(
        "response_id|recipient_(last_name|first_name|email)",
        "(start|end|recorded)_date|status|ip_?address|progress|duration_in_seconds|finished|external_reference"
        "|location_(latitude|longitude)|distribution_channel|user_language|q_recaptcha_score",
    ),
    "SurveyMonkey": _Tool("collector_id", r"(start|end)_date|ip_address|email_address|\w+st_name|custom_data_1"),
    "LimeSurvey": _Tool("submitdate|last_?page|start_?language", "seed|token|startdate|datestamp|ipaddr"),
    "REDCap": _Tool(r"record_id|redcap_\w+", r"(\w+_)?(complete|timestamp)"),
    "Label Studio": _Tool("annotator|annotation_id", "lead_time|(created|updated)_at|agreement|was_cancell?ed"),
    "Prodigy": _Tool("(input|task)_hash", "answer|timestamp|(view|session|annotator)_id"),
}
_KOBO_FIELD = re.compile(r"_(status|validation_status|submitted_by|notes|tags|_version__|version_|xform_id_string)")
_INDEX = r"id|idx|index|[ug]uid|rownames|unnamed_\d+|index_level_\d+|row_?(id|index|no|num|number)"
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
_EMAIL = r".*(mail|corre[io]|courriel|messagerie|posta|почт|メール|邮|메일).*"
# Not `dates.readings`: a timestamp must be recognized even in a form that cannot be read, such as with "午後".
_MOMENT = re.compile(
    r"\D{0,20}\d{1,4}\D{1,14}\d{1,4}(\D{1,3}\d{1,4})?\D{1,8}\d\d?[:.](?P<minute>\d\d)([:.](?P<second>\d\d))?.{0,20}"
)
_UNIX_TIME = re.compile(r"1\d{9}(\d{3}|\.\d+)?")
_MIN_ROWS = 20  # fewer values can form a pattern by chance
_YEARS = range(1500, 2200)


def find(profiles: Mapping[str, ColumnProfile]) -> set[str]:
    """Return the columns whose names, with their values or their neighbors, show that they are bookkeeping."""
    found = {name for name, profile in profiles.items() if _is_bookkeeping(name, profile)}
    for tool in _TOOLS.values():
        distinctive = {name for name in profiles if headings.matches(tool.distinctive, name)}
        if distinctive or (tool is _ODK and any(map(_KOBO_FIELD.fullmatch, profiles))):
            found |= distinctive | {name for name in profiles if headings.matches(tool.common, name)}
    found.update(_of_microsoft_forms(profiles))
    return {name for name in found if profiles[name].kind not in ("image", "audio")}


def suspect(profiles: Mapping[str, ColumnProfile]) -> list[str]:
    """Return the leading columns whose values look like row numbers or timestamps, whatever their names' language."""
    known = find(profiles)
    suspects = []
    for name, profile in profiles.items():
        if name in known:
            continue
        is_timestamp = _has_timestamps(profile) and not headings.matches(_EVENT_TIME, name)
        if len(profile.names) < _MIN_ROWS or not (is_timestamp or _counts_rows(profile)):
            break
        suspects.append(name)
    return suspects


def _is_bookkeeping(name: str, profile: ColumnProfile) -> bool:
    if headings.matches(_INDEX, name) or _KOBO_FIELD.fullmatch(name):
        return True
    if headings.matches(_KEY, name):
        # A key that many rows share, such as a shop's, is a category. "NO" may also be a measured gas.
        is_mostly_unique = len(profile.names) > min(profile.max_names, 0.9 * profile.scalars)
        return is_mostly_unique and not profile.is_prose and not profile.counts["fraction"]
    return headings.matches(_SUBMISSION_TIME, name) and _has_timestamps(profile)


def _of_microsoft_forms(profiles: Mapping[str, ColumnProfile]) -> list[str]:
    """Microsoft Forms translates its headings, but always begins with an ID, two times, an address and a name."""
    match list(profiles):
        case ["ID" | "Id" | "Id." as number, start, end, email, name, *_] if headings.matches(_EMAIL, email):
            if _moments(profiles[start]) and _moments(profiles[end]):
                return [number, start, end, email, name]
    return []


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
