# The system of the workflows' Linux jobs. The scripts install all other tools.
ARG RUST
FROM rust:${RUST}-bookworm
COPY --from=mambaorg/micromamba:2.6.1 /bin/micromamba /usr/local/bin/
# Debian 12 has only Node.js 18.
COPY --from=node:20-bookworm-slim /usr/local /usr/local
RUN apt-get update && apt-get install -y --no-install-recommends iproute2 jq procps python3-venv
WORKDIR /src
# rust-toolchain.toml would select the newest Rust, whose Clippy has other lints.
RUN rustup override set "$RUST_VERSION" && rustup component add clippy rustfmt
