# An image with the operator and its licences. Build it in the root of the repository:
#
#     docker build -t kv-operator -f kv-daemon/operator/Dockerfile .

# On Alpine, Rust links with musl, so that the program needs no files of an operating system.
# The version is that of the archives (.ci/release). It also decides which musl is linked.
FROM rust:1.100-alpine AS build
RUN apk add --no-cache musl-dev
WORKDIR /src
COPY . .
RUN cargo build --release --locked --manifest-path kv-daemon/operator/Cargo.toml --target-dir target
RUN kv-daemon/deploy/notices kv-daemon/operator >copyright

FROM scratch
COPY --from=build /src/copyright /usr/share/doc/kv-operator/
COPY --from=build /src/target/release/kv-operator /usr/local/bin/
USER 65532:65532
ENTRYPOINT ["kv-operator"]
