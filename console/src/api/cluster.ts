// Polls the status of all members, and computes rates and latencies from their counters.

import { batch, computed, signal } from "@preact/signals";
import { ApiError, call, needsLogin } from "./transport";

// The messages of monitor.proto. 64-bit integers are strings, and default values are omitted.

export interface Cluster {
  cluster: string;
  responder: string;
  members: Member[];
  user?: string;
  is_root?: boolean;
}

export interface Member {
  id: string;
  name?: string;
  client_urls?: string[];
  peer_urls?: string[];
  is_learner?: boolean;
  alarms?: string[];
  status?: Status;
  failure?: string;
}

export interface Status {
  version: string;
  role: "ROLE_LEADER" | "ROLE_FOLLOWER" | "ROLE_CANDIDATE" | "ROLE_LEARNER";
  uptime_us: string;
  term?: string;
  leader?: string;
  commit_index?: string;
  applied_index?: string;
  revision: string;
  keys?: string;
  state_bytes?: string;
  quota_bytes?: string;
  free_disk_bytes?: string;
  received_bytes?: string;
  sent_bytes?: string;
  reads?: Durations;
  writes?: Durations;
  log_syncs?: Durations;
  clients?: ClientLoad[];
}

export interface ClientLoad {
  address: string;
  user?: string;
  requests_per_second?: string;
  received_bytes_per_second?: string;
  sent_bytes_per_second?: string;
  watches?: string;
}

interface Durations {
  buckets?: { up_to_us?: string; count: string }[];
}

/** What all members did between two polls. Rates are per second, and latencies in microseconds. */
export interface Sample {
  /** Unix time in seconds. */
  time: number;
  reads: Timings;
  writes: Timings;
  syncs: Timings;
  received: number;
  sent: number;
}

interface Timings {
  rate: number;
  /** `null` if nothing happened. */
  p50: number | null;
  p99: number | null;
}

const POLL_MS = 1000;
const POLL_TIMEOUT_MS = 8000;
/** How many seconds the charts show. */
const WINDOW_S = 300;

/** The last response. It is kept while polls fail. */
export const cluster = signal<Cluster>();
/** Why the last poll failed. */
export const pollError = signal<ApiError>();
export const samples = signal<Sample[]>([]);

/** The member that responds to this page. */
export const responder = computed(() =>
  cluster.value?.members.find((member) => member.id === cluster.value!.responder),
);
export const isConnected = computed(() => cluster.value !== undefined);
export const isRoot = computed(() => cluster.value?.is_root === true);
export const hasLeader = computed(() => !pollError.value && !!responder.value?.status?.leader);

export const int = (number?: string) => Number(number ?? 0);
export const hexId = (id: string) => BigInt(id).toString(16);
export const nameOf = (member: Member) => member.name || hexId(member.id);

/** How many committed entries a member has not applied. */
export function lagOf({ applied_index }: Status, { members }: Cluster): number {
  const commit = Math.max(...members.map((member) => int(member.status?.commit_index)));
  return Math.max(0, commit - int(applied_index));
}

/** Polls for as long as the page is open. */
export async function keepPolling() {
  for (;;) {
    if (!needsLogin.value && !(document.hidden && cluster.value)) await poll();
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

export async function poll() {
  try {
    const options = { isLocal: true, signal: AbortSignal.timeout(POLL_TIMEOUT_MS) };
    const now = await call<Cluster>("/balsa/v1/monitor/members", {}, options);
    now.members.sort((a, b) => nameOf(a).localeCompare(nameOf(b), "en", { numeric: true }));
    batch(() => {
      const sample = cluster.value && sampleOf(cluster.value, now);
      const isRecent = (old: Sample) => old.time > sample!.time - WINDOW_S;
      if (sample) samples.value = [...samples.value.filter(isRecent), sample];
      cluster.value = now;
      pollError.value = undefined;
    });
  } catch (error) {
    pollError.value = error instanceof ApiError ? error : new ApiError(2, String(error));
  }
}

function sampleOf(before: Cluster, now: Cluster): Sample | undefined {
  const pairs = now.members.flatMap(({ id, status }) => {
    const earlier = before.members.find((member) => member.id === id)?.status;
    const seconds = (int(status?.uptime_us) - int(earlier?.uptime_us)) / 1e6;
    // A member that has restarted begins its counters again.
    return status && earlier && seconds > 0 ? [{ status, earlier, seconds }] : [];
  });
  if (pairs.length === 0) return undefined;

  const rate = (field: "received_bytes" | "sent_bytes") =>
    sum(
      pairs.map((it) => Math.max(0, int(it.status[field]) - int(it.earlier[field])) / it.seconds),
    );
  const timings = (field: "reads" | "writes" | "log_syncs"): Timings => {
    const buckets = pairs.flatMap(({ status, earlier, seconds }) => {
      const old = new Map(earlier[field]?.buckets?.map((it) => [it.up_to_us, int(it.count)]));
      return (status[field]?.buckets ?? []).map(({ up_to_us, count }) => ({
        bound: int(up_to_us),
        rate: Math.max(0, int(count) - (old.get(up_to_us) ?? 0)) / seconds,
      }));
    });
    buckets.sort((a, b) => a.bound - b.bound);
    const total = sum(buckets.map((bucket) => bucket.rate));
    const quantile = (fraction: number) => {
      let seen = 0;
      return (
        buckets.find(({ rate }) => rate > 0 && (seen += rate) >= fraction * total)?.bound ?? null
      );
    };
    return { rate: total, p50: quantile(0.5), p99: quantile(0.99) };
  };
  return {
    time: Date.now() / 1000,
    reads: timings("reads"),
    writes: timings("writes"),
    syncs: timings("log_syncs"),
    received: rate("received_bytes"),
    sent: rate("sent_bytes"),
  };
}

const sum = (numbers: number[]) => numbers.reduce((a, b) => a + b, 0);
