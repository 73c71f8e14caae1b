"""Confined child processes, in which untrusted inputs are parsed and run with limits on time and memory.

`process` is the parent's side, and `__main__` the child's. They exchange the messages of `wire`, with which a child can
also ask for data during a call. `confinement` decides what a child may access, which `landlock` (files) and `seccomp`
(system calls) enforce on Linux. `scratch` has temporary folders, for each child and for other private data.
`device_names` tells from the setting `device` which GPU drivers a child needs, and `card_memory` measures its use
of a card.

The package may import only `system` and `errors`. Start reading at `process`, and then `confinement`.
"""
