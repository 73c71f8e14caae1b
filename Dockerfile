# Hydra with a CPU build of torch. See docs/how-to/testnet.md. This file has been linted, but never built.

FROM python:3.11-bookworm AS build
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
ENV PATH=/opt/hydra/bin:$PATH
WORKDIR /source
COPY requirements.lock ./
# Only torch comes from its own index: PyPI's is a CUDA build of several gigabytes. The lock file pins all versions.
RUN python -m venv /opt/hydra \
    && /opt/hydra/bin/pip install --no-cache-dir --no-deps --index-url "$TORCH_INDEX" --constraint requirements.lock torch
COPY pyproject.toml README.md LICENSE ./
COPY node node
COPY validator validator
RUN pip install --no-cache-dir --constraint requirements.lock .

FROM python:3.11-slim-bookworm
RUN useradd --uid 10001 --home-dir /data --create-home hydra
COPY --from=build /opt/hydra /opt/hydra
# Wallets, blocks and compiled kernels all live in the volume.
ENV PATH=/opt/hydra/bin:$PATH HYDRA_HOME=/data/hydra NUMBA_CACHE_DIR=/data/.cache/numba PYTHONUNBUFFERED=1
USER 10001
WORKDIR /data
VOLUME /data
CMD ["hydra-node", "--help"]
