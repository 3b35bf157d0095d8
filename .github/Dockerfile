# The system of the workflows' Linux jobs. The scripts install all other tools.
ARG RUST
FROM rust:${RUST}-bookworm
COPY --from=mambaorg/micromamba:2.6.1 /bin/micromamba /usr/local/bin/
# Debian 12 has only Node.js 18.
COPY --from=node:26-bookworm-slim /usr/local /usr/local
RUN apt-get update && apt-get install -y --no-install-recommends iproute2 jq procps python3-venv zstd
# For the suite `buck2`.
RUN curl -fsSL "https://github.com/facebook/buck2/releases/download/2026-06-15/buck2-$(uname -m)-unknown-linux-musl.zst" -o /tmp/buck2.zst && \
    zstd -d --rm /tmp/buck2.zst -o /usr/local/bin/buck2 && chmod 755 /usr/local/bin/buck2
WORKDIR /src
# rust-toolchain.toml would select the newest Rust, whose Clippy has other lints.
RUN rustup override set "$RUST_VERSION" && rustup component add clippy rustfmt
