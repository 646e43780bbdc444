# An image with kv-daemon and kv, and their licences. Build it in the root of the repository:
#
#     docker build -t kv-daemon -f kv-daemon/deploy/Dockerfile .
#     docker run -p 127.0.0.1:8001:8001 -v kv:/data kv-daemon --insecure

# On Alpine, Rust links with musl, so that the programs need no files of an operating system.
# The version is that of the archives (.ci/release). It also decides which musl is linked.
FROM rust:1.100-alpine AS build
RUN apk add --no-cache musl-dev
WORKDIR /src
COPY . .
# An image is built once for many servers. The names of functions are kept for the messages of a crash.
ENV CARGO_PROFILE_RELEASE_LTO=fat CARGO_PROFILE_RELEASE_STRIP=debuginfo
# The sources come without git. For `--version` to name the commit: --build-arg RAFT_KV_BUILD=COMMIT
ARG RAFT_KV_BUILD
RUN cargo build --release --locked -p kv-daemon && mkdir /data
RUN kv-daemon/deploy/notices kv-daemon >copyright

FROM scratch
COPY --from=build /src/copyright /usr/share/doc/kv-daemon/
COPY --from=build /src/target/release/kv /src/target/release/kv-daemon /usr/local/bin/
# An empty directory, so that a new volume belongs to the user of the node.
COPY --from=build --chown=65532:65532 /data /data
USER 65532:65532
# Other containers and published ports do not reach 127.0.0.1. A cluster of several nodes has to replace
# KV_ADVERTISE by an address that all of them can reach.
ENV KV_HOST=0.0.0.0 KV_ADVERTISE=localhost:8001
# A directory inside the volume, so that a node with damaged data can put a new directory in its place.
ENV KV_DATA_DIR=/data/node
VOLUME /data
# For probes and metrics. It needs neither TLS nor a token, and serves no keys.
ENV KV_METRICS_PORT=9001
EXPOSE 8001
# Whether this node belongs to a cluster and has read its log, without asking other nodes: a container must not
# be restarted because another one has failed. `kv health` would check all nodes.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s \
    CMD ["kv", "--timeout", "3s", "probe"]
ENTRYPOINT ["kv-daemon"]
