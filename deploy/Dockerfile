# An image with balsa, kvctl, their shared libraries and the public CAs, and no shell.
# Built by `deploy/package image DIRECTORY`; the context is a directory with the two binaries.
# The target `etcd` is a variant that takes the place of etcd's image.

# The libraries come from this image. They must not be older than those of the build machine.
ARG BASE=debian:trixie-slim

FROM $BASE AS files
# The public CA certificates are needed to reach S3 buckets and OpenTelemetry collectors over https.
RUN test -s /etc/ssl/certs/ca-certificates.crt \
    || { apt-get update && apt-get install -y --no-install-recommends ca-certificates; }
RUN install -D -m 644 -t /image/etc/ssl/certs /etc/ssl/certs/ca-certificates.crt
COPY balsa kvctl /image/usr/bin/
# Run both binaries once, so that the build fails if they do not work with these libraries.
RUN cd /image && usr/bin/balsa --version && usr/bin/kvctl version \
    && ldd usr/bin/balsa usr/bin/kvctl | grep -oP '\s\K/\S+' | sort -u | xargs -r cp -L --parents -t . \
    && mkdir -p etc var/lib/balsa \
    && echo 'balsa:x:65532:65532::/var/lib/balsa:' >etc/passwd \
    && echo 'balsa:x:65532:' >etc/group \
    && chown 65532:65532 var/lib/balsa

# Use hard links instead of symbolic links, because some installers copy the programs out of the
# image.
FROM files AS etcd-files
RUN cd /image && mkdir -p usr/local/bin && ln usr/bin/balsa usr/local/bin/etcd \
    && ln usr/bin/balsa usr/local/bin/etcdutl && ln usr/bin/kvctl usr/local/bin/etcdctl \
    && install -d -m 1777 tmp var/etcd var/lib/etcd

# Like etcd's image, this one has no entry point, user, volume or settings. Manifests bring their own.
FROM scratch AS etcd
LABEL org.opencontainers.image.source=https://github.com/balsa-kv/balsa \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
COPY --from=etcd-files /image /
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]

FROM scratch
LABEL org.opencontainers.image.source=https://github.com/balsa-kv/balsa \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
COPY --from=files /image /
# The user is numeric, so that Kubernetes can verify runAsNonRoot.
USER 65532:65532
# The data is in a subdirectory of the volume, because the root of a file system is not empty
# (lost+found). The advertised URL has 127.0.0.1, because the server would replace `localhost` with
# the container's address, which the host may be unable to reach.
ENV ETCD_DATA_DIR=/var/lib/balsa/data \
    ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 \
    ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379
VOLUME /var/lib/balsa
EXPOSE 2379 2380
# Some platforms restart an unhealthy container, so the check must pass without a quorum.
HEALTHCHECK --interval=5s --timeout=8s --start-period=1m \
    CMD ["kvctl", "endpoint", "health", "--probe", "livez"]
ENTRYPOINT ["balsa"]
