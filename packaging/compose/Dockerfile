# The servers that compose.yaml runs beside the nodes.

# Garage's own image has no shell, which the set-up of a bucket needs.
FROM debian:bookworm-slim AS s3
COPY --from=dxflrs/garage:v2.2.0 /garage /usr/bin/
COPY garage.toml /etc/
COPY start-garage /
CMD ["sh", "/start-garage"]

FROM debian:bookworm-slim AS balancer
RUN apt-get update && apt-get install --yes --no-install-recommends curl haproxy && rm -rf /var/lib/apt/lists/*
COPY --chown=haproxy haproxy.cfg /etc/haproxy/
USER haproxy
CMD ["haproxy", "-W", "-f", "/etc/haproxy/haproxy.cfg"]
