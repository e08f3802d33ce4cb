// Polls the status of all members.

import { batch, computed, signal } from "@preact/signals";
import { ApiError, call, needsLogin } from "./transport";

// The messages of monitor.proto and standby.proto. 64-bit integers are strings, and default values
// are omitted.

export interface Cluster {
  cluster: string;
  responder: string;
  members: Member[];
  /** The busiest identities, with the heaviest load first. */
  clients?: ClientLoad[];
  user?: string;
  is_root?: boolean;
  standby?: Standby;
  standby_lag_ms?: string;
  /** Missing at a member of release 0.1.0. */
  verdict?: Verdict;
}

export interface Verdict {
  state: string;
  summary: string;
  tolerance?: string;
  can_serve?: boolean;
  problems?: Problem[];
}

export interface Problem {
  title: string;
  advice: string;
  /** A page of the manual. */
  remedy: string;
  member?: string;
}

export interface Standby {
  verified?: { revision?: string; time_ms?: string };
  divergence?: string;
  cutover?: { revision?: string };
}

export interface Member {
  id: string;
  name?: string;
  client_urls?: string[];
  peer_urls?: string[];
  is_learner?: boolean;
  is_read_replica?: boolean;
  alarms?: string[];
  status?: Status;
  failure?: string;
}

export interface Status {
  version: string;
  role: "ROLE_LEADER" | "ROLE_FOLLOWER" | "ROLE_CANDIDATE" | "ROLE_LEARNER" | "ROLE_READ_REPLICA";
  uptime_us: string;
  term?: string;
  leader?: string;
  commit_index?: string;
  applied_index?: string;
  revision: string;
  keys?: string;
  state_bytes?: string;
  quota_used_bytes?: string;
  quota_bytes?: string;
  free_disk_bytes?: string;
}

export interface ClientLoad {
  address: string;
  user?: string;
  connections?: string;
  requests_per_second?: string;
  received_bytes_per_second?: string;
  sent_bytes_per_second?: string;
  watches?: string;
}

const POLL_MS = 1000;
const POLL_TIMEOUT_MS = 8000;

/** The last response. It is kept while polls fail. */
export const cluster = signal<Cluster>();
/** Why the last poll failed. */
export const pollError = signal<ApiError>();

/** Why nobody can log in at the moment. */
export const loginObstacle = signal<Error>();

/** The member that responds to this page. */
export const responder = computed(() =>
  cluster.value?.members.find((member) => member.id === cluster.value!.responder),
);
export const isConnected = computed(() => cluster.value !== undefined);
export const isRoot = computed(() => cluster.value?.is_root === true);
export const isStandby = computed(() => cluster.value?.standby !== undefined);
export const hasLeader = computed(() => !pollError.value && !!responder.value?.status?.leader);

export const int = (number?: string) => Number(number ?? 0);
export const hexId = (id: string) => BigInt(id).toString(16);
export const nameOf = (member: Member) => member.name || hexId(member.id);

export const toneOf = ({ can_serve, problems }: Verdict) =>
  !can_serve ? "bad" : problems ? "warn" : "good";

/** How many committed entries a member has not applied. */
export function lagOf({ applied_index }: Status, { members }: Cluster): number {
  const commit = Math.max(...members.map((member) => int(member.status?.commit_index)));
  return Math.max(0, commit - int(applied_index));
}

/** Whether the responder has asked a member for its status. A read replica cannot ask another. */
export function wasAsked(member: Member, { members, responder }: Cluster): boolean {
  const isAtReplica = members.find(({ id }) => id === responder)?.is_read_replica;
  return !isAtReplica || !member.is_read_replica || member.id === responder;
}

/** Polls for as long as the page is open. */
export async function keepPolling() {
  for (;;) {
    if (!(document.hidden && cluster.value)) await (needsLogin.value ? pollLogin() : poll());
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/** Finds out whether a login is still needed, and whether it could succeed. Anybody may ask that. */
async function pollLogin() {
  try {
    const signal = AbortSignal.timeout(POLL_TIMEOUT_MS);
    const { enabled } = await call<{ enabled?: boolean }>("/v3/auth/status", {}, { signal });
    loginObstacle.value = undefined;
    if (!enabled) needsLogin.value = false;
  } catch (error) {
    loginObstacle.value = error as Error;
  }
}

export async function poll() {
  try {
    const options = { isLocal: true, signal: AbortSignal.timeout(POLL_TIMEOUT_MS) };
    const now = await call<Cluster>("/balsa/v1/monitor/members", {}, options);
    now.members.sort((a, b) => nameOf(a).localeCompare(nameOf(b), "en", { numeric: true }));
    batch(() => {
      cluster.value = now;
      pollError.value = undefined;
    });
  } catch (error) {
    pollError.value = error instanceof ApiError ? error : new ApiError(2, String(error));
  }
}
