# A stand-in for Rust's slim image: its packages, the machine's toolchain, and the crates that the machine has downloaded.
FROM debian:bookworm-slim
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates gcc libc6-dev
COPY --from=toolchain bin/cargo bin/rustc /usr/local/bin/
COPY --from=toolchain lib /usr/local/lib
COPY --from=crates cache /cargo/registry/cache
COPY --from=crates index /cargo/registry/index
ENV CARGO_HOME=/cargo CARGO_NET_OFFLINE=true
