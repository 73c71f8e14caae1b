#!/usr/bin/env bash
# Build build/arm: a Python for 64-bit ARM that runs under QEMU. Hydra itself is imported from the checkout, so it
# always runs the current source:
#
#     build/arm/python -m hydra_node --version
set -euo pipefail
cd "$(dirname "$0")/.."
folder=$PWD/build/arm
# With the same version, this machine's Python can compile the bytecode, which is slow under emulation.
version=$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_python_version())')
# This release is a CPU build on ARM. The one in the lock file would download gigabytes for CUDA.
torch=2.9.1

require() {
    command -v "$1" >/dev/null || { echo "the ARM tests need $1; $2" >&2; exit 2; }
}
[[ $(uname -sm) == "Linux x86_64" ]] || { echo "the ARM tests need Linux on x86-64" >&2; exit 2; }
require qemu-aarch64-static "on Debian and Ubuntu run: sudo apt-get install --no-install-recommends qemu-user-static"
require micromamba "see https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"

rm -rf "$folder"
cpython=$folder/cpython
packages=$cpython/lib/python$version/site-packages
micromamba create --yes --quiet --no-pyc --prefix "$cpython" --platform linux-aarch64 --channel conda-forge \
    python="$version" sysroot_linux-aarch64=2.28 libstdcxx

sed "s/^torch==.*/torch==$torch/" requirements.lock >"$folder/constraints.txt"
.venv/bin/uv pip install --quiet --python .venv/bin/python --target "$packages" --compile-bytecode \
    --constraints "$folder/constraints.txt" --python-platform aarch64-manylinux_2_28 --editable '.[sponsor]'

cat >"$folder/python" <<'END'
#!/bin/sh
# Run Python on an emulated Neoverse N1.
folder=$(dirname "$(realpath "$0")")
exec qemu-aarch64-static -cpu neoverse-n1 -L "$folder/cpython/aarch64-conda-linux-gnu/sysroot" \
    -E NUMBA_CACHE_DIR="$folder/kernels" "$folder/cpython/bin/python" "$@"
END
chmod +x "$folder/python"
"$folder/python" -m hydra_node --version
