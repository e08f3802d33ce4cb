# Encrypts the archive of compose.rebuild.yaml with the key file $BACKUP_KEY_FILE. See
# docs/deploy/compose.md.
services:
  # Only n1, the bootstrap member, restores from the archive, so the other members need no key.
  n1:
    environment:
      ETCD_BACKUP_KEY_FILE: /run/secrets/backup-key
    secrets: [backup-key]

  recorder:
    environment:
      KVCTL_BACKUP_KEY_FILE: /run/secrets/backup-key
    secrets: [backup-key]

secrets:
  backup-key:
    file: ${BACKUP_KEY_FILE:?name a file from age-keygen that user 65532 can read}
