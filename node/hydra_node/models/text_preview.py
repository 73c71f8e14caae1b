"""Quote a text from a job's data in one line. The data may be a stranger's, so the line is escaped."""


def preview_text(text: str, limit: int) -> str:
    """Escape what a terminal would act on, and cut out the middle: special tokens stand at a text's two ends."""
    escaped = "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)
    if len(escaped) <= limit:
        return escaped
    return f"{escaped[: limit // 2]} ... {escaped[-limit // 2 :]}"
