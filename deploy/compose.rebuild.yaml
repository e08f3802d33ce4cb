# Adds a recorder to compose.yaml. If all members lose their volumes, they wait until
# `kvctl backup rebuild` brings the cluster back from the directory $ARCHIVE. See docs/deploy.md.
services:
  # The bootstrap member rebuilds. The others only check that they have no outdated volume.
  n1: &member
    environment:
      ETCD_RESTORE_FROM: /archive
      ETCD_FIRST_INSTALLATION: ${FIRST_INSTALLATION:-false}
    volumes:
      - &archive ${ARCHIVE:?name a directory that user 65532 owns}:/archive
  n2: *member
  n3: *member

  recorder:
    image: ghcr.io/balsa-kv/balsa:0.1.0
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: [no-new-privileges]
    entrypoint: [kvctl, backup, record, /archive]
    environment:
      KVCTL_ENDPOINTS: n1:2379,n2:2379,n3:2379
      # The image's volume. `kvctl backup verify` replays a snapshot there.
      TMPDIR: /var/lib/balsa
    volumes: [*archive]
