"""Quote a text from a job's data in one line of a message."""


def preview_text(text: str, limit: int) -> str:
    """Return an untrusted text as one printable line, shortened to about `limit` characters.

    Control characters are escaped, so that they cannot act on a terminal. A long text loses its middle.
    """
    escaped = "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)
    if len(escaped) <= limit:
        return escaped
    return f"{escaped[: limit // 2]} ... {escaped[-limit // 2 :]}"
