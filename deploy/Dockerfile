# The image of the Kubernetes manifest. No Docker engine has built this file.
# In the root of the repository, run: docker build --file deploy/Dockerfile --tag longboat .

# This image's own GCC compiles RocksDB, which needs only C++20.
FROM rust:1.100-trixie AS build
RUN apt-get update && apt-get install --yes --no-install-recommends libclang-dev
WORKDIR /source
COPY . .
RUN cargo build --locked --release -p longboat-cli -p longboat-examples --bin longboat --bin range_redis

FROM debian:trixie-slim
# Backups to a bucket verify its certificate against the system's CAs.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates && rm -r /var/lib/apt/lists/*
COPY --from=build /source/target/release/longboat /source/target/release/range_redis /usr/local/bin/
ENTRYPOINT ["longboat"]
CMD ["serve", "--config", "/etc/longboat/host.toml"]
