"""Find card numbers, e-mail addresses, phone numbers, coordinates, device IDs and user names, in linear time.

`search` examines one text. `table.screening` keeps track of a whole table, so that none is published by accident.

Almost any ten digits are a valid phone number somewhere, and every tenth number passes a card's checksum. So digits
count only if they are also written like such a number, or if the words before them say what they are.

The result is advice for people. It changes with the libraries' tables, so no score may depend on it.
"""

import re
import unicodedata
from collections.abc import Iterator
from enum import StrEnum
from functools import lru_cache
from typing import NamedTuple

import phonenumbers
from stdnum import luhn

from hydra_node.datasets import unicode
from hydra_node.datasets.readers import column_names


class PersonalData(StrEnum):
    """A kind of personal data. The value is its name in messages."""

    CARD = "card number"
    EMAIL = "e-mail address"
    PHONE = "phone number"
    POSITION = "coordinates"
    DEVICE = "device ID"
    USER = "user name"


class PersonalDataMatch(NamedTuple):
    """One piece of personal data that was found in a text, such as a phone number.

    Attributes:
        kind: What was found.
        ending: The end of the value, which is enough for the user to recognize it, but not for others to use it.
    """

    kind: PersonalData
    ending: str

    def __str__(self) -> str:
        return f"{self.kind} ***{self.ending}"


_CONTEXT = 40  # characters before a number that may say what it is
_SHOWN_DIGITS = 2
_WORTH_A_LOOK = re.compile("[@\uff20]|" r"\d(?:\W{0,3}\d){6}")
_MAY_LOCATE_OR_IDENTIFY = re.compile(r"[°:]|\d\.\d{3}|[\dA-Fa-f-]{14}|-\w\w-")
_DECIMAL_OR_MOMENT = re.compile(r"-?\d{1,12}\.\d+|\d{4}-\d\d-\d\d([T ]\d\d:[\d:.+Z-]+)?")  # most cells of a table
SUSPECT = f"{_WORTH_A_LOOK.pattern}|{_MAY_LOCATE_OR_IDENTIFY.pattern}"
"""A pattern that occurs in each text with personal data, unless the text's heading `reveals_numbers`."""
HARMLESS = rf"^(-?\d{{1,13}}|{_DECIMAL_OR_MOMENT.pattern})$"
"""The pattern of numbers and dates that are no personal data, unless their heading `reveals_numbers`."""
_DASH = re.compile(r"[\u2010-\u2015\u2212]")
_FOREIGN_DIGIT = re.compile(r"[^\D0-9]")
_WORD_JOINT = re.compile(r"_|(?<=[a-z])(?=[A-Z])")

_EMAIL = re.compile(r"@(?<=\w@)(?:[\w-]{1,63}+\.){1,8}(?P<top>[a-z]{2,24}|[A-Z]{2,24}|Com|Net|Org)(?![A-Za-z(])")
_IMAGE_SUFFIXES = ("png", "jpg", "jpeg", "gif", "svg", "webp")  # as in icon@2x.png

_CARD = re.compile(
    r"(?<![0-9A-Za-z/_])(?<!\d[.-])"
    # A lookahead, so that a number before the card's own groups does not use them up.
    r"(?=(\d{14,19}|\d{4}([ .-])(?:\d{4}\2\d{4}\2\d{4}|\d{6}\2\d{4,5}))(?![0-9A-Za-z]|[.-]\d))"
)
_ISSUED_CARD = re.compile(
    r"(?=\d{16}$)(4|5[0-8]|2[2-7]|35|6)"  # Visa, Mastercard, Mir, JCB, Discover, UnionPay, RuPay, Verve
    r"|(?=\d{15}$)3[47]"  # American Express
    r"|(?=\d{14}$)3[068]"  # Diners Club
    r"|(?=\d{19}$)62"  # UnionPay
)
_ROUND_AMOUNTS = re.compile(r"(\d{3}0\D){3}\d{3}0")

_DIGIT_GROUPS = re.compile(r"\(?\+?\(?\d++(?:(?:\)[ -]?| ?\(|[ ./-])\d++)*")
_LIST_OF_NUMBERS = re.compile(r"(\d\d? ){5}\d")
_PHONE_DIGITS = range(7, 16)
_NATIONAL_DIGITS = range(10, 13)
_INTERNATIONAL = re.compile(r"\(?(\+|00(?=[1-9]\d{0,2}[ )]))")
_WITH_TRUNK_PREFIX = re.compile(r"\(?0[1-9]\d{0,3}(?:(?:\) ?|[ ./-])\d{2,8}){1,4}")
_LAYOUTS = {
    # Countries that write no 0 first. "US" stands for all of North America.
    "US": re.compile(r"(1[ .-]?)?(\(\d{3}\)[ -]?|\d{3}[ .-])\d{3}[ .-]\d{4}"),
    "CN": re.compile(r"1\d\d[ -]\d{4}[ -]\d{4}"),
    "IN": re.compile(r"[6-9]\d{4}[ -]\d{5}"),
    "BR": re.compile(r"(\(\d\d\) ?|\d\d )\d{4,5}-\d{4}"),
    "MX": re.compile(r"\d\d \d{4} \d{4}"),
    "RU": re.compile(r"8[ -]?\(?\d{3}\)?[ -]?\d{3}[ -]\d\d[ -]\d\d"),
    "ES": re.compile(r"\d{3} \d\d \d\d \d\d"),
    "IT": re.compile(r"3\d\d \d{3} ?\d{4}"),
}
_UNMISTAKABLE = re.compile(r"(1[ -]?)?(\([2-9]\d\d\) ?|[2-9]\d\d-)\d{3}-\d{4}")
_OTHER_NUMBER = re.compile(
    r"\(?\+?\d+\.\d+( .*)?"  # a decimal fraction
    r"|(\d\d?[ ./-]\d\d?[ ./-](19|20)\d\d|(19|20)\d\d[./-]?[01]?\d[./-]?[0-3]?\d)([ -].*)?"  # a date
    r"|\d\d[./-]\d\d[./-]\d\d[ ].*|\d\d\.\d\d-\d\d\.\d\d"  # a short date with a time, or opening hours
    r"|(19|20)\d\d[/-](19|20)\d\d"  # years
    r"|1\d{9}(\d{3})?|20\d{12}"  # a timestamp
    r"|\d{1,3}(\.\d{1,3}){3}"  # an IP address
    r"|\+?[1-9](\d*0000|\d{0,2}([ .]\d{3})*[ .]000|\d*00[ -]\d*00)"  # a round amount, or a range of them
)
_CONTINUES_BEFORE = re.compile(r"([$€£¥₹] ?|\d ?[*+=/-] ?|\d[,:]|[A-Za-z][/_]?|[A-Z]-)$")
_CONTINUES_AFTER = re.compile(r" ?[=%€]| ?\* ?\d|[A-Za-wyz_]|-[A-Za-z]|,\d\d?\b")  # x begins an extension
_NUMBER_WORD = r"numbers?|n[uú]m[eé]ro|nummer|numer|nomor|номер|num|n[or]"
_SAYS_PHONE = re.compile(
    r"(\b((tele|cell)?phones?|t[eé]l|t[eé]l[eé](fon|foon|phon)\w*|mobile?|mob|m[oó]vil|cell|cell?ular\w?|handy\w*|fax"
    r"|whatsapp|msisdn|call|dial|ring|(text|reach) (me|us)|contact|(my|his|her|our|mi|mon|meu|meine) "
    rf"({_NUMBER_WORD})|ll[aá]m[ae]\w*|appel\w*|ruf\w*|ligue|simu|тел|телефон\w*|\w*звони\w*)"
    rf"\d?(\W+(\w{{1,3}}|{_NUMBER_WORD}|back|home|work|mich|unter|yangu)){{0,4}}\W*"
    r"|(电话|電話|手机|手機|携帯|전화|연락처|โทร|फोन|फ़ोन|मोबाइल|هاتف|جوال|தொலைபேசி|ስልክ)\D{0,10})$",
    re.IGNORECASE,
)
_SAYS_IDENTIFIER = re.compile(
    r"(\b(id|order|invoice|ref|reference|tracking|ticket|serial|sku|part|isbn|ean|imei|transaction|version)"
    rf"(\W+({_NUMBER_WORD}|code|is|was)){{0,2}}|订单号?)[ :#=.\"]*$",
    re.IGNORECASE,
)

_DEGREES = r"[-+]?(1[0-7]\d|\d\d?)"
_NOTATION = r"(_?(\d|[xy]|e\d|num|val(ue)?|(micro)?deg(rees)?|dd|dec(imal)?|wgs_?(84)?|coord|gps)){0,3}"
_AXIS = rf"(.*_)?(gps|geo|dec)?(lat|lon|lng|latitude|longitude){_NOTATION}|((gps|geo|home|location)_?)?long{_NOTATION}"
_HEADINGS = (
    # Each rule has a kind, the pattern of a column's name in snake case, and that of the start of its values.
    (
        PersonalData.POSITION,
        r"(.*_)?((gps)?(latitud(e|ine)?|longitud(e|ine))|breitengrad|längengrad|(breedte|lengte)graad|enlem|boylam"
        r"|lintang|bujur|geograficzna|широта|долгота|[纬緯经經経]度|[위경]도|خط_(العرض|الطول)|अक्षांश|देशांतर"
        r"|geo_?(point|location|trace|shape)|lat_?(lo?ng?)|[ck]oord(s|inate[sn]|enadas|onnées))(_.*)?"
        rf"|{_AXIS}|(.*_)?(gps|location){_NOTATION}|((gps|geo|home|location)_)?longitud",
        # Three decimals locate a house within about 100 m. Two are a district.
        re.compile(rf"[\[( ]*{_DEGREES}[.,]\d{{3}}"),
    ),
    (
        PersonalData.POSITION,
        rf"{_AXIS}|(.*_)?(easting|northing|utm_?[xyen])(_m)?",
        # Degrees times a power of ten, meters on a grid, NMEA's 4807.038, or degrees after their hemisphere.
        re.compile(rf"[-+]?(\d{{6}}|\d{{3,5}}\.\d{{3}})|[NSEW] ?{_DEGREES}[.,]\d{{3}}"),
    ),
    (
        PersonalData.DEVICE,
        r"(.*_)?((device|android|advertising|hardware|phone|geräte)_?(id|uuid|identifier|serial|token|kennung)"
        r"|imei\d?|imsi|iccid|idf[av]|[ga]aid|udid|sim_?serial|subscriberid|(mac|ip)_?addr(ess)?"
        r"|id\w*_(dispositivo|(l.)?appareil|устройства|perangkat)|(设备|端末|デバイス|기기)_?(id|号))(_(no|number))?",
        re.compile(r"\S{6}"),  # a shorter one only numbers the sensors of a study
    ),
    (PersonalData.USER, r"user_?name|submitted_by|submitter_name", re.compile(r"(?!anonymous|None|null|nan$)\w\S\S")),
)
# ODK writes the altitude and the accuracy in meters after a position.
_GEOPOINT = re.compile(rf"({_DEGREES}\.\d{{4,}} ){{2}}-?\d+(\.\d+)? \d+(\.\d{{1,3}})?(;|$)")
_POSITION = re.compile(
    # Two precise numbers, unless both are below 1 like probabilities.
    rf"(?<![\w.+-])(?!-?0\.\d+[,; ]+-?0\.){_DEGREES}\.\d{{4,16}}+°? ?[NS]?[,; ] ?"
    rf"{_DEGREES}\.\d{{4,16}}+"
    rf"|(?i:\b(lat(itude)?|geo)\W{{1,4}}){_DEGREES}\.\d{{3}}"
    r"|\d° ?\d\d?(\.\d+['\u2032]|['\u2032] ?[\d.]{1,9}[\"'\u2032\u2033]{1,2}) ?[NS]\b"
)
_DEVICE = re.compile(
    r"(\bcollect|(kobotoolbox|enketo|getodk)\.\w{2,5}):[a-z\d]{16}\b"
    r"|(?<![\w:-])(?=[\d:-]{0,16}[a-f])[\da-f]{2}([:-])([\da-f]{2}\3){4}[\da-f]{2}(?![\w:-])"  # a MAC address
    r"|\b(imei|idfa|udid|device|android.id)(\W{1,3}(id|is|number)){0,2}\W{1,4}(?=[a-f]{0,8}\d)[\da-f-]{14}",
    re.IGNORECASE,
)
_VECTOR = re.compile(r"(?<![\d.])(-?\d++\.\d{4,}+[,; ]{1,2}){2,}-?\d++\.\d{4}")
_IMEI = re.compile(r"(01|35|49|86|99)\d{13}")


def find(text: str) -> frozenset[PersonalData]:
    """Return the kinds of personal data, such as phone numbers or e-mail addresses, that occur in a text."""
    return frozenset(finding.kind for finding in search(text))


def first_matches(cells: list[tuple[str, str]]) -> list[PersonalDataMatch | None]:
    """Return the first piece of personal data in each cell, or None. A cell is a text and the name of its column."""
    return [next(search(text, heading), None) for text, heading in cells]


def search(text: str, heading: str = "") -> Iterator[PersonalDataMatch]:
    """Yield each piece of personal data in a text, such as a phone number, with most of its value masked.

    `heading` is the name of the text's column, which may reveal what a bare number is.
    """
    for kind, value in _kinds_named_by(heading):
        if value.match(text):
            yield PersonalDataMatch(kind, "")
    if _DECIMAL_OR_MOMENT.fullmatch(text):
        return
    if _MAY_LOCATE_OR_IDENTIFY.search(text):
        yield from (PersonalDataMatch(kind, "") for kind in _positions_and_devices(text, heading))
    if _WORTH_A_LOOK.search(text):
        yield from _cards_and_contacts(_normalize(text), heading)


def reveals_numbers(heading: str) -> bool:
    """Return whether a column's name, such as "phone" or "latitude", can make a bare number personal data."""
    return bool(_kinds_named_by(heading) or _SAYS_PHONE.search(_as_words(heading[-_CONTEXT:])))


def _cards_and_contacts(text: str, heading: str) -> Iterator[PersonalDataMatch]:
    for match in _EMAIL.finditer(text):
        if match["top"] not in _IMAGE_SUFFIXES:
            yield PersonalDataMatch(PersonalData.EMAIL, f"@***.{match['top']}")
    for match in _CARD.finditer(text):
        if _is_card(match[1]) and not _SAYS_IDENTIFIER.search(_words_before(match, heading)):
            yield PersonalDataMatch(PersonalData.CARD, match[1][-_SHOWN_DIGITS:])
    for match in _DIGIT_GROUPS.finditer(text):
        number = _phone_in(match, heading)
        if number:
            yield PersonalDataMatch(PersonalData.PHONE, number[-_SHOWN_DIGITS:])


@lru_cache(16_384)
def _kinds_named_by(heading: str) -> list[tuple[PersonalData, re.Pattern[str]]]:
    names = (heading, heading.rpartition(".")[2])  # a nested field, such as meta.username, has its own name last
    return [(kind, value) for kind, pattern, value in _HEADINGS if any(column_names.matches(pattern, n) for n in names)]


def _positions_and_devices(text: str, heading: str) -> Iterator[PersonalData]:
    if _GEOPOINT.match(text) or _POSITION.search(_VECTOR.sub("", text)):
        yield PersonalData.POSITION
    if _DEVICE.search(f"{heading[-_CONTEXT:]} {text}") or (_IMEI.fullmatch(text) and luhn.is_valid(text)):
        yield PersonalData.DEVICE


def _normalize(text: str) -> str:
    """Write digits, spaces and dashes in ASCII."""
    text = text.replace("\\n", "\n")  # a cell may hold JSON
    if text.isascii():
        return text
    # Address books and right-to-left editors put invisible marks into what is copied from them.
    invisible = {ord(each): None for each in set(text) if unicodedata.category(each) == "Cf"}
    text = _DASH.sub("-", unicode.normalize("NFKC", text.translate(invisible), portable=False))
    return _FOREIGN_DIGIT.sub(lambda digit: str(int(digit[0])), text)


def _text_before(match: re.Match[str]) -> str:
    return match.string[max(0, match.start() - _CONTEXT) : match.start()]


def _words_before(match: re.Match[str], heading: str) -> str:
    return _as_words(_text_before(match).strip() or heading[-_CONTEXT:])


def _as_words(text: str) -> str:
    return _WORD_JOINT.sub(" ", text.replace("WhatsApp", "whatsapp"))


def _digits(number: str) -> str:
    return "".join(filter(str.isdigit, number))


def _is_card(number: str) -> bool:
    digits = _digits(number)
    return bool(_ISSUED_CARD.match(digits) and luhn.is_valid(digits)) and not _ROUND_AMOUNTS.fullmatch(number)


def _phone_in(match: re.Match[str], heading: str) -> str:
    """Return a phone number among adjacent groups of digits, or ""."""
    groups = match[0]
    if len(groups) < _PHONE_DIGITS.start or _LIST_OF_NUMBERS.match(groups):
        return ""
    # Other numbers may stand next to it, as in "202-555-0100 24 hours a day".
    words = re.split("[ /]", groups)
    readings = [groups.rpartition(" ")[0], *words[:-1]]
    if not _CONTINUES_AFTER.match(match.string, match.end()):
        readings = [groups, *readings, words[-1]]
    candidates = [each for each in dict.fromkeys(readings) if _may_be_phone(each)]
    if not candidates:
        return ""
    before = _words_before(match, heading)
    if _SAYS_IDENTIFIER.search(before):
        return ""
    if _SAYS_PHONE.search(before) and not before.endswith(tuple("$€£¥₹")):
        return candidates[0]
    if _CONTINUES_BEFORE.search(_text_before(match)):
        return ""
    return next(filter(_is_written_as_phone, candidates), "")


def _may_be_phone(number: str) -> bool:
    return len(_digits(number)) in _PHONE_DIGITS and not _OTHER_NUMBER.fullmatch(number)


def _is_written_as_phone(number: str) -> bool:
    if ")" not in number:
        number = number.removeprefix("(")
    digits = _digits(number)
    if _INTERNATIONAL.match(number):
        is_grouped = not number[1:].isdigit()
        is_long = len(digits) > _NATIONAL_DIGITS.start
        return (is_grouped and is_long) or _is_assigned("+" + digits.lstrip("0"), None)
    if _WITH_TRUNK_PREFIX.fullmatch(number):
        return len(digits) in _NATIONAL_DIGITS
    if _UNMISTAKABLE.fullmatch(number):
        return True
    return any(layout.fullmatch(number) and _is_assigned(digits, region) for region, layout in _LAYOUTS.items())


def _is_assigned(number: str, region: str | None) -> bool:
    """Return whether a number lies in a range that its country uses."""
    try:
        return phonenumbers.is_valid_number(phonenumbers.parse(number, region))
    except phonenumbers.NumberParseException:
        return False
