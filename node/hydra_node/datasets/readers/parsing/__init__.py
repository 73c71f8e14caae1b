"""Parse one file into untyped records.

`formats` chooses the parser by the file's suffix, after `archives` has unpacked it and `files` has decoded its text.
`delimited` and `excel` split it into rows, `headers` finds the columns' names, and `records` flattens the result.
`sniffing` supplies the suffix of a file that has no name, and `frames` parses data in memory like a file.
`arrow` converts the tables of both `frames` and Parquet files. `photo_containers` takes JPEG and PNG files apart.
"""
