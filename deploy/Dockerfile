# An image with balsa, kvctl and the libraries that they load. It has no shell.
# `deploy/package image DIRECTORY` builds it. The context is a directory with the two programs.

# The libraries come from this image. They must not be older than those of the build machine.
ARG BASE=debian:trixie-slim

FROM $BASE AS files
COPY balsa kvctl /image/usr/bin/
# The programs are run once, so that the build fails if they do not fit the libraries.
RUN cd /image && usr/bin/balsa --version && usr/bin/kvctl version \
    && ldd usr/bin/balsa usr/bin/kvctl | grep -oP '\s\K/\S+' | sort -u | xargs -r cp -L --parents -t . \
    && mkdir -p etc var/lib/balsa \
    && echo 'balsa:x:65532:65532::/var/lib/balsa:' >etc/passwd \
    && echo 'balsa:x:65532:' >etc/group \
    && chown 65532:65532 var/lib/balsa

FROM scratch
LABEL org.opencontainers.image.source=https://github.com/balsa-kv/balsa \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
COPY --from=files /image /
# By number, so that Kubernetes can see that it is not root.
USER 65532:65532
# The data directory is below the volume, because the root of a file system is not empty.
ENV ETCD_DATA_DIR=/var/lib/balsa/data \
    ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 \
    ETCD_ADVERTISE_CLIENT_URLS=http://localhost:2379
VOLUME /var/lib/balsa
EXPOSE 2379 2380
HEALTHCHECK --interval=5s --timeout=8s --start-period=1m CMD ["kvctl", "endpoint", "health"]
ENTRYPOINT ["balsa"]
