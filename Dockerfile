# Hydra with the validator extra and a CPU build of torch. See docs/how-to/testnet.md.
# This file has been linted, but never built.

FROM python:3.14-bookworm AS build
ARG EXTRAS=validator
ARG TORCH=cpu
WORKDIR /source
COPY requirements.lock ./
# uv finds the CPU build of torch; pip's default downloads 3 GB for CUDA. The lock file pins all versions.
RUN pip install --no-cache-dir --constraint requirements.lock uv \
    && python -m venv /opt/hydra \
    && uv pip install --no-cache --python /opt/hydra/bin/python --constraint requirements.lock \
        --compile-bytecode --no-deps --torch-backend "$TORCH" torch
COPY pyproject.toml README.md LICENSE ./
COPY node node
COPY validator validator
RUN /opt/hydra/bin/pip install --no-cache-dir --constraint requirements.lock ".[$EXTRAS]"

FROM python:3.14-slim-bookworm
RUN useradd --uid 10001 --home-dir /data --create-home hydra
COPY --from=build /opt/hydra /opt/hydra
# Wallets, blocks and compiled kernels all live in the volume.
ENV PATH=/opt/hydra/bin:$PATH HYDRA_HOME=/data/hydra NUMBA_CACHE_DIR=/data/.cache/numba PYTHONUNBUFFERED=1
USER 10001
WORKDIR /data
VOLUME /data
CMD ["hydra-node", "--help"]
