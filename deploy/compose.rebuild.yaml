# Adds a recorder to compose.yaml, which keeps a continuous backup in the directory $ARCHIVE. If all
# members lose their volumes, they wait until `kvctl backup rebuild` brings the cluster back from
# that archive. See docs/deploy/compose.md.
services:
  # Only n1, the bootstrap member, restores from the archive. The other members read the archive to
  # check that their volumes are not left over from before a rebuild.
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
      # `kvctl backup verify` replays a snapshot in TMPDIR. The image's volume is writable, unlike
      # the root file system.
      TMPDIR: /var/lib/balsa
    volumes: [*archive]
