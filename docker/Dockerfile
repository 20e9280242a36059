# ElasWave with PyPI's torch, which on Linux is the build for CUDA (5.6 GB) and also runs without a GPU. TORCH names
# the URL of another wheel of that release, such as one for CPUs only. The entry point is torchrun.
#
#   docker build -f docker/Dockerfile -t REGISTRY/elaswave:0.7.0 . && docker push REGISTRY/elaswave:0.7.0
FROM python:3.15-slim

# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*

ARG TORCH=torch==2.16.0
# hadolint ignore=DL3013
RUN pip install --no-cache-dir "$TORCH"

WORKDIR /elaswave
COPY pyproject.toml README.md LICENSE elaswave_torchrun.py ./
COPY configs configs
COPY elaswave elaswave
# hadolint ignore=DL3013
RUN pip install --no-cache-dir '.[viz]'

RUN useradd --uid 1000 --create-home trainer && mkdir /runs && chown trainer /runs
USER 1000
ENV ELASWAVE_RUNS=/runs OMP_NUM_THREADS=1
# GKE mounts the driver here, and leaves it to the image to look for it
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 PATH=$PATH:/usr/local/nvidia/bin

ENTRYPOINT ["torchrun"]
