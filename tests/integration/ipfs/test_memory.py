"""Memory use of import and export is independent of file size."""

import subprocess
import sys
import textwrap

import pytest

MB = 1_000_000
SIZE = 300 * MB
PROGRAM = """
    import sys
    from pathlib import Path
    from hydra_node.ipfs.blockstore.store import BlockStore
    from hydra_node.ipfs.ipld.unixfs import FileWalk, import_stream

    folder = Path(sys.argv[1])
    store = BlockStore(folder / "store")
    with (folder / "file").open("rb") as file:
        root = import_stream(file, store.put).cid
        store.pin(root)
    with (folder / "again").open("wb") as file:
        walk = FileWalk(root)
        while walk.wanted is not None:
            file.write(walk.feed(store.get(walk.wanted)))
    print(Path("/proc/self/status").read_text())
"""


@pytest.mark.smoke
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_large_file_is_stored_and_written_in_64_megabytes(tmp_path):
    with (tmp_path / "file").open("wb") as file:
        for number in range(SIZE // MB):
            file.write(number.to_bytes(8, "big") * (MB // 8))
    command = [sys.executable, "-c", textwrap.dedent(PROGRAM), str(tmp_path)]
    status = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    # Avoid getrusage, which inherits the parent's peak.
    peak = next(int(line.split()[1]) * 1024 for line in status.splitlines() if line.startswith("VmHWM"))
    assert peak <= 64 * MB
    assert (tmp_path / "again").stat().st_size == SIZE
