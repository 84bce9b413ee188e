# Builds the image from a clone: docker build -f deploy/Dockerfile -t synod .
# It has the same layout as the image of scripts/release.sh, but skips link-time optimization, which takes long.
ARG BUILDER=docker.io/library/rust:1.95-bookworm

FROM ${BUILDER} AS build
WORKDIR /src
COPY . .
# Git for Windows checks out a symbolic link as a text file.
RUN ln -sf ../../deploy/local.toml crates/supervisor/local.toml
# Naming the target keeps the static linking away from procedural macros, which can't use it.
# Podman ignores SHELL, so these commands must work in any POSIX shell.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target,sharing=locked \
    set -eu; \
    host=$(rustc --print host-tuple); \
    set -- --target "$host" --package=synod; \
    for name in acceptor gateway learner proposer server supervisor view; do set -- "$@" "--package=synod-$name"; done; \
    RUSTFLAGS="-C target-feature=+crt-static" cargo build --release --locked "$@"; \
    bash scripts/licences.sh /licenses "$@"; \
    bash scripts/image-root.sh "target/$host/release" /licenses /image; \
    strip /image/usr/local/bin/synod*; \
    chown 65532:65532 /image/home/synod

FROM scratch
COPY --from=build /image/ /
USER 65532:65532
ENV PATH=/usr/local/bin HOME=/home/synod
WORKDIR /home/synod
CMD ["synod-server"]
