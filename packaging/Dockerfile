# docker build -f packaging/Dockerfile -t forebay:0.1.0 . && docker run --rm -p 2379:2379 forebay:0.1.0
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
# Keep the symbols, for backtraces. Leave out the line tables, which would be four fifths of the image.
ENV CARGO_PROFILE_DIST_DEBUG=false
# Links for scripts and manifests that call etcd's programs by name.
RUN cargo build --profile dist --locked --bin forebay && \
    strip --strip-debug target/dist/forebay && install -D -t /image/bin target/dist/forebay && mkdir /image/data && \
    for name in etcd etcdctl etcdutl; do ln -s forebay "/image/bin/$name"; done
RUN install -D -m 644 -t /image/doc LICENSE && \
    packaging/parts.py "$(rustc --print host-tuple)" /image/doc/parts.cdx.json /image/doc/THIRD-PARTY-NOTICES

FROM gcr.io/distroless/cc-debian12:nonroot AS programs
COPY --from=build /image/bin /usr/local/bin
COPY --from=build /image/doc /usr/share/doc/forebay

# `--target etcd` builds a replacement for etcd's image. Manifests run it as root, which owns the keys and the data.
FROM programs AS etcd
USER 0:0
# As in etcd's image, where a member without --data-dir has its data below this directory.
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["etcd"]

FROM programs
COPY --from=build --chown=65532:65532 /image/data /data
# A numeric ID, because Kubernetes needs one to check runAsNonRoot.
USER 65532:65532
# Data goes into ./default.etcd. The member creates it as a private directory, whatever the volume's permissions are.
WORKDIR /data
VOLUME /data
EXPOSE 2379 2380 2381
ENTRYPOINT ["/usr/local/bin/forebay"]
CMD ["up", "--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://127.0.0.1:2379", "--listen-metrics-urls=http://0.0.0.0:2381"]
