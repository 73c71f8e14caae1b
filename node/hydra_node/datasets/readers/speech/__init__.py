"""Read transcribed speech from a linguist's archive, and keep out of its transcripts what nobody has said.

`annotation_files` recognizes and parses the files that annotate long recordings, and `pairing` finds the recording of
each. `archive` turns them into the rows that a table of parts would have. `transcripts` then checks the rows of both.
"""
