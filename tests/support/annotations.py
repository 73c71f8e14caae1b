"""Write annotations of a recording as the programs that linguists use do."""

from xml.sax.saxutils import escape, quoteattr


def eaf(*tiers, media=("file:///D:/field/story.wav",), origin=0):
    """Return an .eaf file. Each tier is a dict of its attributes, with `texts` as tuples of a start, an end and a text.

    A tier with a `parent` has tuples of the number of its parent's annotation and a text, unless it has times too. A
    time that is a string names a slot without a time.
    """
    slots, body = {}, []

    def slot(time):
        name = time if isinstance(time, str) else f"ts{len(slots)}"
        slots[name] = "" if isinstance(time, str) else f' TIME_VALUE="{round(1000 * time)}"'
        return name

    for tier in tiers:
        name, parent = tier["name"], tier.get("parent")
        given = {"TIER_ID": name, "PARENT_REF": parent, "PARTICIPANT": tier.get("participant")}
        given["LINGUISTIC_TYPE_REF"] = tier.get("kind", "default-lt")
        body.append(f"<TIER {' '.join(f'{key}={quoteattr(value)}' for key, value in given.items() if value)}>")
        for number, (*place, text) in enumerate(tier["texts"]):
            tag, where = "REF_ANNOTATION", f'ANNOTATION_REF="{parent}.{place[0]}"'
            if len(place) == 2:
                tag, where = "ALIGNABLE_ANNOTATION", 'TIME_SLOT_REF1="{}" TIME_SLOT_REF2="{}"'.format(*map(slot, place))
            value = f"<ANNOTATION_VALUE>{escape(text)}</ANNOTATION_VALUE>"
            body.append(f'<ANNOTATION><{tag} ANNOTATION_ID="{name}.{number}" {where}>{value}</{tag}></ANNOTATION>')
        body.append("</TIER>")
    links = "".join(f'<MEDIA_DESCRIPTOR MEDIA_URL="{each}" TIME_ORIGIN="{origin}"/>' for each in media)
    order = "".join(f'<TIME_SLOT TIME_SLOT_ID="{name}"{value}/>' for name, value in slots.items())
    head = f'<?xml version="1.0" encoding="UTF-8"?>\n<ANNOTATION_DOCUMENT><HEADER>{links}</HEADER>'
    return "\n".join([head, f"<TIME_ORDER>{order}</TIME_ORDER>", *body, "</ANNOTATION_DOCUMENT>"])


def textgrid(tiers):
    """Return a TextGrid in the short form, given each tier's tuples of a start, an end and a text by its name."""
    lines = ['File type = "ooTextFile"', 'Object class = "TextGrid"', "", 0, 100, "<exists>", len(tiers)]
    for name, intervals in tiers.items():
        lines += ['"IntervalTier"', f'"{name}"', 0, 100, len(intervals)]
        for start, end, text in intervals:
            lines += [start, end, '"{}"'.format(text.replace('"', '""'))]
    return "\n".join(map(str, lines))


def clock(seconds, mark="."):
    return f"00:{int(seconds // 60):02}:{seconds % 60:06.3f}".replace(".", mark)


def srt(cues):
    """Return subtitles, given tuples of a start, an end and a text."""
    return "".join(f"{n}\n{clock(a, ',')} --> {clock(b, ',')}\n{text}\n\n" for n, (a, b, text) in enumerate(cues, 1))
