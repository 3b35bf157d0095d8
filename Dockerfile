# Builds the image of docs/how-to/containers.md from this checkout.

FROM rust:1.100-slim-bookworm AS compile
# `dev` compiles sooner, and runs slower.
ARG CARGO_PROFILE=release
COPY . /source
RUN --mount=type=cache,sharing=locked,target=/usr/local/cargo/registry \
    --mount=type=cache,sharing=locked,id=buildbuildbuild,target=/target \
    cargo install --locked --path=/source/crates/buildbuildbuild --profile="$CARGO_PROFILE" --target-dir=/target --root=/out

FROM debian:bookworm-slim
# Further packages of Debian, such as the compilers that actions call.
ARG PACKAGES=""
RUN --mount=source=packaging/image,target=/image \
    apt-get update && \
    apt-get install --yes --no-install-recommends $(cat /image/packages) $PACKAGES && \
    rm -rf /var/lib/apt/lists/* && \
    sh /image/prepare / 10001
COPY --from=compile /out/bin/buildbuildbuild /usr/bin/
USER 10001:10001

# A test keeps these equal to packaging/image/config.json.
ENV BBB_CACHE_DIR=/var/lib/buildbuildbuild BBB_SANDBOX=namespaces
EXPOSE 1234/tcp 7946/udp
VOLUME /var/lib/buildbuildbuild
ENTRYPOINT ["/usr/bin/buildbuildbuild"]
