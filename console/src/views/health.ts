// Is the cluster healthy, and if not, what should the operator do?
//
// kvctl applies the same rules in crates/cli/src/health.rs. Both are tested against the cases in
// tests/health.json, so a new rule needs a case there.

import {
  type Cause,
  type Cluster,
  type Member,
  int,
  lagOf,
  nameOf,
  wasAsked,
} from "../api/cluster";
import { count, duration, latency, plural, size } from "../ui/format";

export interface Problem {
  tone: "warn" | "bad";
  /** A few words for the whole cluster, if this is its worst problem. */
  state: string;
  title: string;
  advice: string;
  /** The page of the documentation with the remedy. */
  remedy: string;
}

/** A member that is this many entries behind is not just busy. */
const MAX_LAG = 5000;
/** The standby of an idle source is up to 12 seconds behind. The alert has the same limit. */
const MAX_STANDBY_LAG_MS = 60_000;
/** The share of the quota, and the free bytes, at which space is about to run out. */
const QUOTA_WARNING = 0.8;
const FREE_WARNING = 1e9;

const FENCED: Problem = {
  tone: "bad",
  state: "Fenced",
  title: "The cluster is fenced, and rejects all writes",
  advice:
    "Finish the move to the other cluster. To give it up, run “kvctl standby abort” after a cutover, or else “kvctl unfence”.",
  remedy: "operations/standby.md",
};

const ALARMS: Record<string, (name: string) => Omit<Problem, "tone">> = {
  NOSPACE: (name) => ({
    state: "Out of space",
    title: `${name} is out of space, so the cluster rejects puts`,
    advice:
      "Reads and deletes still work. Compact the history, delete keys, or enlarge the disk or the quota.",
    remedy: "operations/disk-space.md#a-full-disk",
  }),
  CORRUPT: (name) => ({
    state: "Inconsistent",
    title: `The data of ${name} differs from that of the other members`,
    advice: "The cluster rejects writes until the member is replaced and the alarm is cleared.",
    remedy: "operations/disk-failures.md#inconsistent-members",
  }),
};

export function diagnose(cluster: Cluster) {
  const voters = cluster.members.filter((member) => !member.is_learner);
  const responding = voters.filter((member) => member.status).length;
  const quorum = Math.floor(voters.length / 2) + 1;
  const spare = responding - quorum;
  // A replica's problem must not hide that of a voter.
  const replicas = cluster.members.filter((member) => member.is_read_replica);
  const others = cluster.members.filter((member) => !member.is_read_replica);
  const problems = [
    ...(cluster.is_fenced ? [FENCED] : []),
    ...standbyProblems(cluster),
    ...others.flatMap((member) => problemsOf(member, cluster)),
    ...replicas
      .flatMap((member) => problemsOf(member, cluster))
      .map((it) => (it.tone === "bad" ? it : { ...it, state: "Replica degraded" })),
  ];
  if (spare < 0) {
    problems.unshift({
      tone: "bad",
      state: "No quorum",
      title: `This member reaches only ${responding} of ${voters.length} voters, and ${quorum} are needed`,
      advice:
        "Nothing can be written here. Start the missing members, or repair the network. If their data is lost for good, force a new cluster from a survivor.",
      remedy: "operations/lost-quorum.md",
    });
  } else if (!voters.some((member) => member.status?.role === "ROLE_LEADER")) {
    problems.unshift({
      tone: "bad",
      state: "Electing a leader",
      title: "The cluster has no leader",
      advice:
        "An election takes a few seconds at most. If this lasts, check the members' logs for a stalled disk or a broken network.",
      remedy: "operations/disk-failures.md#a-stalled-disk",
    });
  }
  const versions = new Set(cluster.members.flatMap((member) => member.status?.version ?? []));
  if (versions.size > 1) {
    problems.push({
      tone: "warn",
      state: "Upgrading",
      title: `The members run different versions: ${[...versions].join(", ")}`,
      advice: "Finish the upgrade, one member at a time.",
      remedy: "upgrades.md",
    });
  }
  problems.sort((a, b) => Number(b.tone === "bad") - Number(a.tone === "bad"));
  const unreliable = voters.filter(
    (member) => hasCause(member, "CAUSE_DAMAGE") || hasCause(member, "CAUSE_HUNG_DISK"),
  ).length;
  const tolerance =
    spare > unreliable
      ? `The cluster survives the loss of ${plural(spare - unreliable, "voter")}.`
      : voters.length === 1
        ? "With a single voter, the cluster is down whenever that member is."
        : "If another voter fails, the cluster loses its quorum.";
  return {
    tone: problems[0]?.tone ?? ("good" as const),
    title: problems[0]?.state ?? (cluster.standby ? "Healthy standby" : "Healthy"),
    summary: `${responding} of ${plural(voters.length, "voter")} ${responding === 1 ? "responds" : "respond"}. ${spare < 0 ? "" : tolerance}`,
    problems,
  };
}

function standbyProblems({ standby, standby_lag_ms }: Cluster): Problem[] {
  if (!standby) return [];
  const problem = (tone: Problem["tone"], state: string, title: string, advice: string) => [
    { tone, state, title, advice, remedy: "operations/standby.md" },
  ];
  if (standby.divergence) {
    return problem(
      "bad",
      "Diverged",
      `The standby differs from its source: ${standby.divergence}`,
      "Replay has stopped for good. Do not promote this cluster; restore it from a new snapshot.",
    );
  }
  // The source is fenced or stopped, so the lag no longer matters.
  if (standby.cutover) {
    return problem(
      "warn",
      "Cutting over",
      `A cutover is prepared at revision ${count(int(standby.cutover.revision))}`,
      "Neither cluster accepts writes. If this lasts, run “kvctl standby cutover” again, or “kvctl standby abort”.",
    );
  }
  if (standby_lag_ms === undefined) {
    return problem(
      "warn",
      "Not following",
      "The standby has not replayed its archive yet",
      "Start “kvctl standby follow”.",
    );
  }
  if (int(standby_lag_ms) > MAX_STANDBY_LAG_MS) {
    return problem(
      "warn",
      "Lagging",
      `The standby is ${duration(int(standby_lag_ms) / 1000)} behind its source`,
      "That is normal while it catches up after a restore. Otherwise check that the recorder and “kvctl standby follow” are running.",
    );
  }
  return [];
}

function problemsOf(member: Member, cluster: Cluster): Problem[] {
  const [name, { status, alarms = [] }] = [nameOf(member), member];
  const unknown = {
    state: "Alarm",
    title: `${name} has an unknown alarm`,
    advice: "Clear it under Members.",
    remedy: "operations/README.md",
  };
  const problems = alarms.map((alarm): Problem => ({
    tone: "bad",
    ...(ALARMS[alarm]?.(name) ?? unknown),
  }));
  const warn = (state: string, title: string, advice: string, remedy: string) =>
    problems.push({
      tone: "warn",
      state,
      title: `${name} ${title}`,
      advice,
      remedy: `operations/${remedy}`,
    });
  if (!status) {
    if (!wasAsked(member, cluster)) return problems;
    if (member.is_read_replica)
      warn(
        "Degraded",
        "does not respond",
        "A read replica does not count towards the quorum. If it stays silent, the leader removes it.",
        "read-replicas.md",
      );
    else if (member.name)
      warn(
        "Degraded",
        "does not respond",
        "Start it again. If its disk is lost, replace the member.",
        "troubleshooting.md#a-member-does-not-respond",
      );
    else
      warn(
        "Degraded",
        "was added, but has never started",
        "Start it, or remove it again.",
        "members.md#add-a-member",
      );
    return problems;
  }
  problems.push(...slowness(member, cluster), ...blockedConnections(member, cluster));
  const [lag, used, quota] = [
    lagOf(status, cluster),
    int(status.quota_used_bytes),
    int(status.quota_bytes),
  ];
  if (lag > MAX_LAG) {
    warn(
      "Degraded",
      `is ${count(lag)} entries behind`,
      "That is normal while it catches up after a start. Otherwise the disk of its state may be stalled.",
      "disk-failures.md#a-stalled-disk",
    );
  }
  if (alarms.includes("NOSPACE")) return problems;
  if (quota && used > QUOTA_WARNING * quota) {
    warn(
      "Low on space",
      `uses ${size(used)} of its quota of ${size(quota)}`,
      "Compact the history, or raise the quota.",
      "disk-space.md#set-a-quota",
    );
  }
  if (hasCause(member, "CAUSE_SPACE")) {
    warn(
      "Disk full",
      `has no room for more data, with ${size(int(status.free_disk_bytes))} of free disk space`,
      "It stops when the disk is full. Free some space, or enlarge the disk.",
      "disk-space.md#a-full-disk",
    );
  } else if (status.free_disk_bytes && int(status.free_disk_bytes) < FREE_WARNING) {
    warn(
      "Low on space",
      `has only ${size(int(status.free_disk_bytes))} of free disk space`,
      "Compact the history, or enlarge the disk.",
      "disk-space.md#compact-the-history",
    );
  }
  return problems;
}

/** What a member has found by comparing its delays with those of the other voters. */
function slowness(member: Member, { members }: Cluster): Problem[] {
  const name = nameOf(member);
  const diagnosis = member.status?.diagnosis ?? {};
  // The figures vary from poll to poll, so more digits would only flicker.
  const time = (micros?: string) => latency(Number(int(micros).toPrecision(2)));
  const problem = (cause: Cause, state: string, own: string, usual: string, advice: string) => {
    if (!hasCause(member, cause)) return [];
    const isAlone = members.every((other) => other === member || !hasCause(other, cause));
    const title = `${own}; ${isAlone ? "the others" : "healthy members"} take ${usual}`;
    const remedy = "operations/monitoring.md#a-degraded-member";
    return [{ tone: "warn" as const, state, title, advice, remedy }];
  };
  const hearing = `takes ${time(diagnosis.quorum_delay_us)} to hear from a majority`;
  const damage = {
    tone: "warn" as const,
    state: "Damaged",
    title: `${name} has damaged data`,
    advice: "It usually repairs itself. If this lasts, its log says what it is waiting for.",
    remedy: "operations/disk-failures.md#damaged-data",
  };
  const hungDisk = {
    tone: "warn" as const,
    state: "Hung disk",
    title: `${name} cannot sync its log`,
    advice: "It does not count towards the quorum. Check its disk, and restart no other member.",
    remedy: "operations/disk-failures.md#a-stalled-disk",
  };
  return [
    ...(hasCause(member, "CAUSE_DAMAGE") ? [damage] : []),
    ...(hasCause(member, "CAUSE_HUNG_DISK") ? [hungDisk] : []),
    ...problem(
      "CAUSE_DISK",
      "Slow disk",
      `${name}'s disk takes ${time(diagnosis.sync_delay_us)} per sync`,
      time(diagnosis.usual_sync_delay_us),
      "Check what else uses that disk, and whether it is throttled or failing.",
    ),
    ...problem(
      "CAUSE_CPU",
      "Short of CPU",
      `${name} waits ${time(diagnosis.scheduling_delay_us)} for a CPU, and ${hearing}`,
      time(diagnosis.usual_quorum_delay_us),
      "Check its CPU limit, and what else runs on its machine.",
    ),
    ...problem(
      "CAUSE_NETWORK",
      "Slow network",
      `${name} ${hearing}`,
      time(diagnosis.usual_quorum_delay_us),
      "Its process runs on time, so check its links to the other members.",
    ),
  ];
}

/** The running members that this one hears, but cannot dial. */
function blockedConnections(member: Member, { members }: Cluster): Problem[] {
  return (member.status?.dial_errors ?? []).flatMap((dial) => {
    const other = members.find(({ id, status }) => id === dial.member && status);
    if (!other) return [];
    return {
      tone: "warn" as const,
      state: "Connections blocked",
      title: `${nameOf(member)} cannot open connections to ${nameOf(other)} at ${other.peer_urls}: ${dial.error}`,
      advice: "Check its listen URLs, the firewall, DNS and the certificates before a restart.",
      remedy: "operations/networks.md#connections-in-one-direction-only",
    };
  });
}

function hasCause({ status }: Member, cause: Cause) {
  return status?.diagnosis?.causes?.includes(cause) ?? false;
}
