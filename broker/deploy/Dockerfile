# From the root of the repository: docker build --file broker/deploy/Dockerfile --tag corelog:0.6.0 .
FROM rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    cargo build --locked --profile dist --package corelog-broker --package corelog-cli \
 && install -D --target-directory /installed/bin target/dist/corelogd target/dist/corelog

FROM debian:bookworm-slim
RUN install --directory --owner 7420 --group 7420 /var/lib/corelog
COPY --from=build /installed/bin/ /usr/local/bin/
# Verifies an identity provider whose keys are fetched over HTTPS.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
USER 7420:7420
# With these addresses the broker starts only with a cluster key, or with --insecure.
ENV CORELOG_LISTEN=0.0.0.0:7420 \
    CORELOG_KAFKA_LISTEN=0.0.0.0:9092 \
    CORELOG_ADMIN_LISTEN=0.0.0.0:9420 \
    CORELOG_DATA=/var/lib/corelog
VOLUME /var/lib/corelog
EXPOSE 7420 9092 9420
HEALTHCHECK --interval=10s --start-period=5m CMD key=/etc/corelog/cluster.key; \
    corelog status --counters steps $([ ! -e $key ] || echo --cluster-key $key)
ENTRYPOINT ["corelogd"]
