# Adds a recorder to compose.yaml. If all members lose their volumes, the cluster comes back from the
# directory $ARCHIVE, without the writes that were not recorded. See docs/deploy.md.
services:
  # Only the bootstrap member uses the archive.
  n1:
    environment:
      ETCD_RESTORE_FROM: /archive
      ETCD_INSTALLATION: ${INSTALLATION:?name this installation}
      ETCD_FIRST_INSTALLATION: ${FIRST_INSTALLATION:-false}
    volumes:
      - &archive ${ARCHIVE:?name a directory that user 65532 owns}:/archive

  recorder:
    image: ghcr.io/balsa-kv/balsa:0.1.0
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: [no-new-privileges]
    entrypoint: [kvctl, backup, record, /archive, "--installation=${INSTALLATION}"]
    environment:
      KVCTL_ENDPOINTS: n1:2379,n2:2379,n3:2379
      # The image's volume. `kvctl backup verify` replays a snapshot there.
      TMPDIR: /var/lib/balsa
    volumes: [*archive]
