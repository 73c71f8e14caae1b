"""Read two columns of parallel sentences as the prompts and the completions of a translator."""

import dataclasses
from collections.abc import Mapping

import msgspec

from hydra_node.datasets.columns import Column, abbreviate
from hydra_node.datasets.errors import InvalidDataError, no_effect_error, spell_option
from hydra_node.datasets.languages import instruction, language_of
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.profile import ColumnProfile

_ALSO_BOOKKEEPING = ("id", "no")  # the codes of Indonesian and Norwegian


def name_columns(profiles: Mapping[str, ColumnProfile], options: ReadOptions, *, may_guess: bool) -> ReadOptions:
    """Return `options` with the columns of a text and of its translation as `prompt` and `completion`, if it has any.

    Args:
        profiles: The statistics of each column.
        options: The user's choices, in which a language can stand for its column, as "en" does for "translation.en".
        may_guess: Whether the table has no column whose name suggests another task. Then the first of two languages is
            translated into the second, unless the user has named one of them.

    Raises:
        InvalidDataError: The table has more than two languages, and the user has not chosen among them.
    """
    languages = _by_column(profiles)
    stated = _stated(options) or ("", "")
    source, target = (
        resolve(profiles, given) or _find(profiles, language)
        for given, language in zip((options.prompt, options.completion), stated, strict=True)
    )
    is_open = not (source and target) and all(each in languages for each in (source, target) if each)
    has_other_texts = any(each.is_prose for name, each in profiles.items() if name not in languages)
    if is_open and may_guess and not has_other_texts and len(set(languages.values())) > 1:
        if len(languages) > 2:
            raise InvalidDataError(
                f"cannot tell which two languages to translate between ({abbreviate(list(languages), 40)})",
                remedy="pass --prompt and --completion",
            )
        others = [name for name in languages if name not in (source, target)]
        source, target = source or others[0], target or others[-1]
    return dataclasses.replace(options, prompt=source, completion=target)


def find_column(profiles: Mapping[str, ColumnProfile], wanted: Column, given: str) -> str:
    """Return the column of a table that has the language of another dataset's `wanted` column, or "" if none says so.

    Raises:
        InvalidDataError: The column that the user has `given` has another language, or every column has.
    """
    name = resolve(profiles, given) or (wanted.name if wanted.name in profiles else _find(profiles, wanted.language))
    languages = _by_column(profiles)
    is_wrong = languages.get(name, wanted.language) != wanted.language and name != wanted.name
    if is_wrong or (not name and len(languages) > 1):
        raise InvalidDataError(
            f"the {wanted.role} would be in {languages[name] if name else 'another language'}",
            expected=f"{wanted.language}, as in the training data",
            remedy=f"use data with a column {wanted.name!r}, and name no other as --{wanted.role}",
        )
    return name


def with_languages(columns: Mapping[str, Column], options: ReadOptions, report: Report) -> dict[str, Column]:
    """Return the `columns` with the language of the prompt and of the completion, if those are parallel sentences.

    Raises:
        InvalidDataError: The user has stated languages, but the data has no single prompt with a completion.
    """
    pair = [each for role in ("prompt", "completion") for each in columns.values() if each.role == role]
    stated = _stated(options)
    if [(each.kind, each.role) for each in pair] != [("text", "prompt"), ("text", "completion")]:
        if stated:
            raise no_effect_error("--translate", "pair of a text and its translation")
        return dict(columns)
    source, target = pair
    first, second = stated or (language_of(source.name), language_of(target.name))
    if options.translate == "none" or first == second:
        return dict(columns)
    if not (first and second):
        report("  if these are translations, name their languages for the model with --translate SOURCE,TARGET")
        return dict(columns)
    found = {
        source.name: msgspec.structs.replace(source, language=first),
        target.name: msgspec.structs.replace(target, language=second),
    }
    text = f"  parallel sentences: each prompt begins with {instruction(list(found.values())).strip()!r}"
    if not (options.prompt or options.completion or stated):
        reverse = f"{spell_option('--prompt', target.name)} {spell_option('--completion', source.name)}"
        text += f"; for the other direction, pass {reverse}"
    report(text)
    return {**columns, **found}


def _stated(options: ReadOptions) -> tuple[str, str] | None:
    """Return the names of the two languages that the user has given, by a code or by any name."""
    if options.translate in ("", "none"):
        return None
    source, target = (each.strip() for each in options.translate.split(","))
    return language_of(source) or source, language_of(target) or target


def _by_column(profiles: Mapping[str, ColumnProfile]) -> dict[str, str]:
    """Return the language of each column of texts whose name states one."""
    languages = {}
    for name, profile in profiles.items():
        words = profile.counts["word"]
        is_identifier = name.lower() in _ALSO_BOOKKEEPING and 2 * profile.counts["phrase"] <= words
        if profile.kind in ("text", "category") and words and not is_identifier and (language := language_of(name)):
            languages[name] = language
    return languages


def resolve(profiles: Mapping[str, ColumnProfile], given: str) -> str:
    """Return the column that the user means by a name or by a language. Any other text is returned as it is."""
    return given if given in profiles else _find(profiles, given) or given


def _find(profiles: Mapping[str, ColumnProfile], language: str) -> str:
    """Return the only column in a `language`, which is a code or a name, or "" if there is no single one."""
    if not language:
        return ""
    found = [name for name, each in _by_column(profiles).items() if each == language_of(language)]
    found = found or [name for name in profiles if name.rpartition(".")[2].casefold() == language.casefold()]
    return found[0] if len(found) == 1 else ""
