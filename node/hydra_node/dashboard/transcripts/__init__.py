"""The part of a collection's page on which the organizer adds an archive, settles texts, and trains again.

`routes` answers within a request, and `actions` has the slow operations. The page's script is static/transcripts.js.
"""
