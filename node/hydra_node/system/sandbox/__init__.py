"""Child processes in which the inputs of strangers are parsed and run.

Start reading at `process`, the parent's side, and then `confinement`.
This package may import only `system` and `errors`.
"""
