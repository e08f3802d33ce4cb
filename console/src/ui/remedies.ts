// What to do about each problem that `crates/health` reports, by the page of the manual that it
// names. The problem's own advice comes first, so these are the steps and their commands.

export interface Step {
  /** Parts in backticks are code. */
  text: string;
  command?: string;
  /** The view that has the button for this step. */
  view?: "members" | "keys";
}

export const LOST_QUORUM = "operations/lost-quorum.md";
export const STANDBY = "operations/standby.md";

const READ_LOG: Step = {
  text: "Read the member's log. With the package, run this on its machine:",
  command: "journalctl -u balsa -n 100",
};
const REPLACE: Step = {
  text: "To replace the member, stop it, remove it, and add a new one with an empty data directory. That needs a quorum.",
  view: "members",
};
const COMPACT: Step = {
  text: "Compact the history. That frees the space of old versions and of deleted keys.",
  view: "members",
};
const COMPACT_AUTOMATICALLY: Step = {
  text: "Unless Kubernetes does the compacting, restart the members one at a time with this flag:",
  command: "--auto-compaction-retention=1h",
};
const BACK_UP: Step = { text: "Take a backup first:", command: "kvctl snapshot save before.db" };

export const REMEDIES: Record<string, Step[]> = {
  [LOST_QUORUM]: [
    {
      text: "Start the missing members, or repair their network. A majority must run. Nothing is lost that way. Until then, nobody can sign in. To find the missing members, ask each for `/readyz`.",
    },
    {
      text: "Only if their data is gone for good: stop all members, and run this for each that has its data. The survivor is the one with the highest `last_term`, and then the highest `last_index`. In a tie, take either.",
      command: "balsa inspect --data-dir DIRECTORY",
    },
    {
      text: "Save the survivor's data, and copy the file off the machine:",
      command: "balsa export survivor.db --data-dir DIRECTORY",
    },
    {
      text: "Start the survivor with these flags beside its usual ones, and leave them out at later starts. Writes that it lacks are lost, and the other members must not start with their old data again.",
      command: "--force-new-cluster --bump-revision 1000000000 --mark-compacted",
    },
    { text: "Add new members with empty data directories.", view: "members" },
  ],
  [STANDBY]: [
    { text: "See how far the standby is:", command: "kvctl standby status" },
    {
      text: "These commands say what they need to follow the source, and to take over from it:",
      command: "kvctl standby follow --help\nkvctl standby cutover --help",
    },
  ],
  "upgrades.md": [
    {
      text: "Install the new version on the next member and restart it. Continue once this succeeds:",
      command: "kvctl status",
    },
  ],
  "operations/README.md": [
    { text: "Remove the cause, and then clear the alarm.", view: "members" },
  ],
  "operations/disk-failures.md#a-stalled-disk": [
    READ_LOG,
    { text: "Look for errors of the disk:", command: "dmesg --level=err,warn | tail" },
    REPLACE,
  ],
  "operations/disk-failures.md#damaged-data": [BACK_UP, READ_LOG, REPLACE],
  "operations/disk-failures.md#inconsistent-members": [
    {
      text: "Members at the same revision must have the same hash:",
      command: "kvctl endpoint hashkv --cluster",
    },
    REPLACE,
    { text: "Then allow writes again:", command: "kvctl alarm disarm" },
  ],
  "operations/disk-space.md#a-full-disk": [
    COMPACT,
    {
      text: "If that is not enough, delete keys that you do not need, and compact again. Deleting alone frees nothing.",
      view: "keys",
    },
    { text: "Or enlarge the disks. The cluster accepts puts within seconds of having room." },
  ],
  "operations/disk-space.md#compact-the-history": [COMPACT, COMPACT_AUTOMATICALLY],
  "operations/disk-space.md#set-a-quota": [
    COMPACT,
    {
      text: "Or restart the members one at a time with a higher quota:",
      command: "--quota-backend-bytes=BYTES",
    },
  ],
  "operations/members.md#add-a-member": [
    {
      text: "Show the command that starts the new member, or remove that member.",
      view: "members",
    },
  ],
  "operations/troubleshooting.md#a-member-does-not-respond": [
    READ_LOG,
    { text: "If it still has its data, start it again:", command: "systemctl start balsa" },
    REPLACE,
  ],
  "operations/read-replicas.md": [
    READ_LOG,
    { text: "Start the replica again. It catches up by itself." },
  ],
  "operations/monitoring.md#a-member-that-is-not-ready": [READ_LOG],
  "operations/monitoring.md#a-degraded-member": [
    { text: "Compare its latencies with those of the others:", command: "kvctl top" },
    {
      text: "If it is the leader, make another member the leader while you fix its machine.",
      view: "members",
    },
  ],
  "operations/networks.md#connections-in-one-direction-only": [
    {
      text: "On the machine of the member that cannot connect, try the peer URL that the problem names:",
      command: "curl --verbose PEER_URL/version",
    },
    {
      text: "If that URL is wrong, correct it:",
      command: "kvctl member update NAME --peer-urls=PEER_URL",
    },
  ],
  "operations/tls.md#renew-a-certificate": [
    {
      text: "Issue a new certificate, and replace the files of the certificate and its key. The member reads them without a restart.",
    },
    { text: "Check the new date:", command: "openssl x509 -noout -enddate -in CERTIFICATE" },
  ],
  "operations/tls.md#rotate-the-ca": [
    { text: "Add the new CA to the trusted file of all members and clients." },
    { text: "Replace all certificates with those of the new CA." },
    { text: "Remove the old CA from the trusted files." },
  ],
};
