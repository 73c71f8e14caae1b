#!/usr/bin/env bash
# Build build/windows: a Windows Python under Wine, with two virtual environments. Hydra itself is imported from the
# checkout, so both always run the current source:
#
#     build/windows/python-base -m hydra_node --version    # the base installation, as a volunteer has it
#     build/windows/python -m pytest tests/unit/system     # also pytest and the extras, which make the tests' models
#
# `scripts/wine.sh FOLDER WHEEL` instead builds only FOLDER/python-base, and installs the wheel into it.
set -euo pipefail
cd "$(dirname "$0")/.."
target=${1:-build/windows}
wheel=${2:-}
folder=$PWD/$target
version=$(cat .python-version)

require() {
    command -v "$1" >/dev/null || { echo "the Windows tests need $1; $2" >&2; exit 2; }
}
[[ $(uname -sm) == "Linux x86_64" ]] || { echo "the Windows tests need Linux on x86-64" >&2; exit 2; }
for program in wine wineserver ld; do
    require $program "on Debian and Ubuntu run: sudo apt-get install --no-install-recommends wine wine64 binutils"
done
require micromamba "see https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"

rm -rf "$folder"
cpython=$folder/cpython
micromamba create --yes --quiet --prefix "$cpython" --platform win-64 --channel conda-forge python=$version
# micromamba also makes the `lib` of a Linux Python, which Windows cannot tell from `Lib`.
rm -rf "${cpython:?}/lib"
# Three gaps in Wine 8. WMI queries crash, and Python does without them if this module is missing.
rm "$cpython/DLLs/_wmi.pyd"
# It also does without CopyFile2, which aborts.
echo 'import _winapi; del _winapi.CopyFile2' >"$cpython/Lib/sitecustomize.py"
# And Rust's standard library takes random bytes from a DLL that does not exist. This one forwards to RtlGenRandom.
echo 'EXPORTS ProcessPrng = advapi32.SystemFunction036' >"$folder/random.def"
ld -m i386pep --shared --entry 0 --output "$cpython/bcryptprimitives.dll" "$folder/random.def"

cat >"$folder/wine" <<'END'
#!/usr/bin/env bash
# Run a Windows program.
set -o pipefail
export WINEPREFIX="$(dirname "$(realpath "$0")")/prefix" WINEDEBUG=-all LC_ALL=C.UTF-8
# Microsoft's C runtime, which NumPy needs; no installers, debugger or menu entries.
export WINEDLLOVERRIDES='ucrtbase,msvcp140,vcruntime140,vcruntime140_1=n,b;mscoree,mshtml,winedbg.exe,winemenubuilder.exe='
WINEDLLOVERRIDES+=';mountmgr.sys='  # every stat() would ask this service, which makes imports several times slower
export ONEDNN_MAX_CPU_ISA=AVX2 MKL_ENABLE_INSTRUCTIONS=AVX2  # torch would use AMX, which Wine does not enable
export KMP_AFFINITY=disabled  # torch's OpenMP would ask for the NUMA layout, which Wine 8 cannot tell
unset PYTHONPATH PYTHONUTF8 PYTHONIOENCODING DISPLAY TMPDIR
unset OPENBLAS_CORETYPE  # OpenBLAS 0.3.34 overruns its stack if Haswell's kernels are forced on a Zen 4 or 5
# Windows Python accepts pipes of Linux as its standard streams, but not files or terminals.
# Nothing waits for the end of standard error, which Wine passes on even to processes in the background.
: | wine "$@" 2> >(cat >&2) | cat
END
chmod +x "$folder/wine"
"$folder/wine" winecfg -v win10

# Users install into a virtual environment, whose python.exe is only a launcher. So the tests do too.
environment() {
    local name=$1 packages=$folder/$1.venv/Lib/site-packages
    "$folder/wine" "$cpython/python.exe" -m venv --without-pip "$target/$name.venv"
    .venv/bin/uv pip install --quiet --python .venv/bin/python --target "$packages" --constraints requirements.lock \
        --python-platform windows --python-version $version "${@:2}"
    if [[ $2 == --editable ]]; then  # which has recorded paths of Linux
        rm "$packages"/__editable__*
        printf '../../../../../%s\n' node validator >"$packages/hydra.pth"
    fi
    printf '#!/bin/sh\nexec "$(dirname "$0")/wine" "$0.venv/Scripts/python.exe" "$@"\n' >"$folder/$name"
    chmod +x "$folder/$name"
    "$folder/$name" -m hydra_node --version
}
if [[ $wheel ]]; then
    environment python-base "$wheel"
else
    environment python-base --editable .
    environment python --editable '.[sponsor,validator]' --group unit-tests
fi
