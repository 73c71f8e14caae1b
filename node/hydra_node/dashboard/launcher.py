"""Open the dashboard's secret link in the user's browser, without showing the link to other users of the computer."""

import html
import webbrowser
from pathlib import Path

from hydra_node.system import filesystem
from hydra_node.system.autostart import has_desktop

_REDIRECT = (
    '<!doctype html><title>Hydra</title><meta http-equiv="refresh" content="0; url={0}"><a href="{0}">Open Hydra</a>'
)
_SNAP_BROWSERS = ("/snap/bin/firefox", "/snap/bin/chromium")


def open_in_browser(link: str, home: Path) -> None:
    """Open a secret URL in the user's browser, without revealing it to other users. Does nothing without a desktop.

    Every user of a computer can read the arguments of a browser's process. So the browser is given only the name of a
    private file that redirects to the URL. That file is in Hydra's `home` directory, if the browser may read there.
    """
    if not has_desktop():  # a text browser would take over the terminal
        return
    # Ubuntu's browsers are snaps, which may read the user's files but none in a hidden folder.
    folder = Path.home() if any(Path(each).exists() for each in _SNAP_BROWSERS) else home
    file = folder.absolute() / "hydra-page.html"
    filesystem.write_private(file, _REDIRECT.format(html.escape(link)).encode())
    webbrowser.open(file.as_uri())
