"""Check the inferred roles of a table's columns, and refuse a guess that may train the wrong model.

Each error names the options that settle the question either way.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

from hydra_node.datasets import audio
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError, spell_option
from hydra_node.datasets.readers import ReadOptions, bookkeeping, column_names, row_flags, values
from hydra_node.datasets.readers.column_roles import Profiles, Roles
from hydra_node.datasets.readers.profile import ColumnProfile
from hydra_node.datasets.readers.row_flags import FlagScope

_MAIN_TEXT = r"(text|sentence|question)(\d|_[ab])?|tweet|utterance|document|premise"
_TEXT_OR_REMARK = r"review|content|comment|message|body"
_METADATA = r"source|lang(uage)?|dialect|locale|author|speaker|licen[cs]e|domain|url|title|year|date|split|meta.*"
_SPEAKER_TRAIT = r"speaker.*|(.*_)?(age|gender|sex|accents?|dialect|variant|locale|lang(uage)?|region)(_group|_range)?"
_ABOUT_A_CLIP = r".*(sentence|text|prompt|topic|domain|source|clip|file|review|check|doubt|valid|vote|status|split).*"
_PART_OF_PROMPT = r"history|choices|options|(option|choice)_?\w|[a-d]|contexts?|passages?|documents|schema"
_MAX_SKIPPED_VALUES = 20
_MIN_EVIDENCE = 20  # rows that agree with earlier ones. Even for two classes, chance does that once in a million.


def check_guess(profiles: Profiles, roles: Roles, options: ReadOptions, omitted: set[str]) -> None:
    """Raise InvalidDataError if the inferred `roles` ignore a useful column, or may take an ID or a timestamp as input.

    Args:
        profiles: The statistics of each column that the user has not dropped.
        roles: The kind and role of each column that training would use.
        options: The user's choices. Columns that the user has named are no guess.
        omitted: The columns that are known to be bookkeeping.
    """
    if options.text or options.image or options.prompt or options.messages or _is_speech(roles):
        return
    suspects = [name for name in bookkeeping.find_suspects(profiles) if name not in options.use]
    inputs = [name for name, (_, role) in roles.items() if role == "input"]
    doubtful = [name for name in suspects if name in inputs]
    if doubtful and len(profiles.keys() - suspects) > 1:  # beside only the label, there is nothing to choose
        raise InvalidDataError(
            f"the model would read what may be bookkeeping, such as row numbers or timestamps: {abbreviate(doubtful)}",
            remedy=f"pass {spell_option('--drop', *doubtful)} to leave them out, "
            f"or {spell_option('--use', *doubtful)} to learn from them",
        )
    settled = {*roles, *omitted, *suspects, *options.skipped_values()}
    unused = {name: each for name, each in profiles.items() if name not in settled}
    texts = [name for name in inputs if roles[name][0] == "text"]
    if _has_pairs(roles):
        # Further texts beside pairs are mostly the judges' reasons.
        _check_prompt({name: each for name, each in unused.items() if _is_part_of_prompt(name, each)}, {})
    elif _has_responses(roles):
        _check_prompt(unused, roles)
    elif texts and any(role == "label" for _, role in roles.values()):
        _check_labeled_text(unused, texts)
    elif texts:
        _check_plain_text(unused, texts[0])
    elif all(roles[name][0] != "image" for name in inputs):
        _check_table(unused)
    elif lost := [name for name, each in unused.items() if each.is_prose and column_names.matches(_MAIN_TEXT, name)]:
        raise InvalidDataError(
            f"cannot tell which column is the input: reading {inputs[0]} would leave out {lost[0]}",
            remedy=f"pass {spell_option('--image', inputs[0])} or {spell_option('--text', lost[0])} to read only that",
        )


def check_leaks(cells: Mapping[str, Sequence[str]], labels: Sequence[str]) -> None:
    """Raise InvalidDataError if an input column of a table reveals the label, which is known as target leakage.

    Such a column may be a code for the label, or a list that includes it.

    Args:
        cells: The values of each input column in a sample of the rows.
        labels: The class of each of those rows, or "" if it has none.
    """
    leaks = [name for name, column in cells.items() if _reveals_a_class(column, labels)]
    if leaks:
        raise InvalidDataError(
            f"the label can be read from {abbreviate(leaks)}, so the model would learn nothing else",
            remedy=f"pass {spell_option('--drop', *leaks)} to leave that out, "
            f"or {spell_option('--use', *leaks)} if it is known before the label is",
        )


def _reveals_a_class(column: Sequence[str], labels: Sequence[str]) -> bool:
    """Return whether a column tells without exception which rows have some class, and does not merely by chance."""
    pairs = Counter((cell, label) for cell, label in zip(column, labels, strict=True) if label)
    classes_of_cell = Counter(cell for cell, _ in pairs)
    hidden = {label for cell, label in pairs if classes_of_cell[cell] > 1}
    # A value's first row is no evidence: values that never repeat would fit any labels.
    repeats = Counter(label for _, label in (pairs - Counter(pairs.keys())).elements())
    revealed = [count for label, count in repeats.items() if label not in hidden]
    return sum(revealed) >= _MIN_EVIDENCE and repeats.total() - max(revealed) >= _MIN_EVIDENCE


def find_speaker_traits(cells: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the columns of a table of speech that describe a speaker, and not a sentence, a clip or its review.

    Such a column has a name like `age` or `dialect`, or differs between speakers but never between the clips of one.
    If the table does not show who speaks, any column of words counts whose name does not say otherwise.

    Args:
        cells: The values of each column in a sample of the rows.
    """
    found = [name for name in cells if audio.speaker_columns([name]) or column_names.matches(_SPEAKER_TRAIT, name)]
    speakers = next((cells[name] for name in audio.speaker_columns(cells)), ())
    if 0 < 2 * len(set(speakers)) <= len(speakers):
        return found + [name for name, column in cells.items() if _varies_only_with(speakers, column)]
    worded = [name for name, column in cells.items() if not any(map(values.is_number_or_date, column))]
    return found + [name for name in worded if not column_names.matches(_ABOUT_A_CLIP, name)]


def _varies_only_with(speakers: Sequence[str], column: Sequence[str]) -> bool:
    return len(set(column)) > 1 and len(set(zip(speakers, column, strict=True))) == len(set(speakers))


def find_flags(profiles: Profiles, roles: Roles, options: ReadOptions) -> InvalidDataError | None:
    """Look for columns that mark some rows as unfit for training, such as `split=test`, `consent=no` or `rating=bad`.

    Labels and texts are never taken for such flags, nor is a column that `--drop`, `--use` or `--skip-rows` names.

    Returns:
        An error that describes all such columns, for the caller to raise or show. None if there is no such column.
    """
    decided = {*options.drop, *options.use, *options.skipped_values()}
    unused_scope = FlagScope.RESPONSE if _has_responses(roles) else FlagScope.UNUSED
    suspects = bookkeeping.find_suspects(profiles)
    flags: dict[str, list[str]] = {}
    for name, profile in profiles.items():
        kind, role = roles.get(name, ("text", "unused"))
        is_table_input = role == "input" and kind in ("number", "category")
        if name in decided or not (role == "unused" or is_table_input):
            continue
        scope = FlagScope.INPUT if is_table_input and name not in suspects else unused_scope
        if against := row_flags.objections(name, profile.names, scope):
            flags[name] = against
        elif "" in profile.placeholders and row_flags.ticks_wanted_rows(name, profile.names):
            flags[name] = [""]
    if not flags:
        return None
    marks = [f"column {name!r} marks rows with {abbreviate(each) or 'an empty cell'}" for name, each in flags.items()]
    return InvalidDataError(
        f"{', and '.join(marks)}, but they would count like all others", remedy=_flag_remedy(flags, profiles, roles)
    )


def _flag_remedy(flags: dict[str, list[str]], profiles: Profiles, roles: Roles) -> str:
    remedy = f"{_skipping_remedy(flags, profiles)} {spell_option('--drop', *flags)} to train on every row"
    pair = [name for name, assigned in roles.items() if assigned in (("text", "prompt"), ("text", "completion"))]
    first, *further = flags
    if flags.keys() <= roles.keys():
        remedy += f", or {spell_option('--use', *flags)} to learn from the marks too"
    elif len(pair) == 2 and not further and len(profiles[first].names) > 1 and profiles[first].has_groups:
        remedy += f", or {spell_option('--text', ','.join(pair))} {spell_option('--label', first)} to predict it"
    return remedy


def _skipping_remedy(flags: dict[str, list[str]], profiles: Profiles) -> str:
    """Return the start of a remedy, which says how to leave out the marked rows if any others would remain."""
    skipped = [f"{name}={value}" for name, against in flags.items() for value in against]
    if len(skipped) > _MAX_SKIPPED_VALUES:  # a shortened list would let the other marked rows through
        return "remove the unfit rows and that column, or pass"
    for name, against in flags.items():
        if profiles[name].names == set(against) and not profiles[name].placeholders:
            choose = f"pass {spell_option('--skip-rows', f'{name}=VALUE')} for each value that marks an unfit row, or"
            return choose if len(against) > 1 else "use other data, or pass"
    return f"pass {spell_option('--skip-rows', *skipped)} to leave those rows out, or"


def _has_responses(roles: Roles) -> bool:
    has_target_text = any(kind == "messages" or role == "completion" for kind, role in roles.values())
    return has_target_text and not (_is_speech(roles) or _has_pairs(roles))


def _has_pairs(roles: Roles) -> bool:
    """Return whether the rows are preference pairs. Their answers are compared, so a low rating does no harm."""
    return ("messages", "rejected") in roles.values()


def _is_speech(roles: Roles) -> bool:
    """Return whether the rows are recordings. A transcript depends on its recording alone, not on other columns."""
    return ("audio", "input") in roles.values()


def _check_table(unused: Profiles) -> None:
    """Refuse columns that a table's model cannot read, such as "$52,000" or lists. They may matter most."""
    lost = [name for name, profile in unused.items() if profile.scalars or profile.counts["nested"]]
    if lost:
        raise InvalidDataError(
            f"the model cannot read these columns: {abbreviate(lost)}",
            expected="numbers without units or thousands separators, dates such as 2024-12-31, or repeated categories",
            remedy=f"rewrite them in such a form, or pass {spell_option('--drop', *lost)} to leave them out",
        )


def _check_prompt(unused: Profiles, roles: Roles) -> None:
    """Refuse an unused text on which the responses may depend, such as a passage. The model would learn to invent."""
    prompts = [name for name, (_, role) in roles.items() if role == "prompt"]
    lost = []
    for name, profile in unused.items():
        # Alpaca's `text` repeats the other columns, as does a `prompt` beside a conversation.
        is_further_text = prompts and profile.is_prose and not column_names.matches(f"text|{_METADATA}", name)
        if is_further_text or _is_part_of_prompt(name, profile):
            lost.append(name)
    if not lost:
        return
    include = "write them into the prompts"
    if prompts and all(unused[name].scalars for name in lost):
        completions = [name for name, (_, role) in roles.items() if role == "completion"]
        prompt = spell_option("--prompt", ",".join([*prompts, *lost]))
        include = f"pass {prompt} {spell_option('--completion', *completions)} to add them to the prompt"
    raise InvalidDataError(
        f"the responses may depend on columns that the model would not read: {abbreviate(lost)}",
        remedy=f"{include}, or pass {spell_option('--drop', *lost)} to leave them out",
    )


def _is_part_of_prompt(name: str, profile: ColumnProfile) -> bool:
    return bool(profile.first) and column_names.matches(_PART_OF_PROMPT, name.partition(".")[0])


def _check_labeled_text(unused: Profiles, texts: list[str]) -> None:
    """Refuse a text input that would displace other useful columns. In a survey, free text seldom matters most."""
    further_texts = [name for name, profile in unused.items() if profile.is_prose and not profile.has_dates]
    answers = [name for name, each in unused.items() if _is_usable(each) and not column_names.matches(_METADATA, name)]
    is_only_a_group = len(answers) == 1 and column_names.matches(_TEXT_OR_REMARK, texts[0])
    if answers and not is_only_a_group and not column_names.matches(_MAIN_TEXT, texts[0]):
        lost = answers
        alternative = f"{spell_option('--drop', *texts, *further_texts)} to learn from the other columns"
    elif further_texts and len(texts) == 1:
        lost = further_texts
        alternative = f"{spell_option('--text', f'{further_texts[0]},{texts[0]}')} to read both"
    else:
        return
    raise InvalidDataError(
        f"cannot tell which column is the input: reading {abbreviate(texts)} would leave out {abbreviate(lost)}",
        remedy=f"pass {spell_option('--text', ','.join(texts))} to read only that, or {alternative}",
    )


def _check_plain_text(unused: Profiles, text: str) -> None:
    """Refuse a further column that may be a label or a response, which would be ignored for its unusual name."""
    others = {name: each for name, each in unused.items() if not column_names.matches(_METADATA, name)}
    is_corpus = any(column_names.matches("url", name) for name in unused)  # whose further columns describe the crawl
    for name, profile in others.items():
        if is_corpus or profile.has_dates:
            continue
        if profile.is_prose:
            learn = f"{spell_option('--prompt', text)} {spell_option('--completion', name)}"
        elif 1 < len(profile.names) <= min(profile.max_names, profile.scalars / 2) or profile.has_lists:
            learn = spell_option("--label", name)
        else:
            continue
        raise InvalidDataError(
            f"cannot tell whether column {name!r} is what the model should predict",
            remedy=f"pass {learn} to predict it, or {spell_option('--text', text)} to train on plain text",
        )


def _is_usable(profile: ColumnProfile) -> bool:
    return profile.kind == "array" or (profile.kind in ("number", "category") and len(profile.names) > 1)
