# An image with the operator, and nothing else. Build it in the root of the repository:
#
#     docker build -t kv-operator -f kv-daemon/operator/Dockerfile .

# On Alpine, Rust links with musl, so that the program needs no files of an operating system.
FROM rust:1.89-alpine AS build
RUN apk add --no-cache musl-dev
WORKDIR /src
COPY . .
RUN cargo build --release --locked --manifest-path kv-daemon/operator/Cargo.toml --target-dir target

FROM scratch
COPY --from=build /src/target/release/kv-operator /usr/local/bin/
USER 65532:65532
ENTRYPOINT ["kv-operator"]
