// What the cluster has done recently, as the members have recorded it.

import { computed, signal } from "@preact/signals";
import { cluster, hexId, int } from "./cluster";
import { call } from "./transport";

// The messages of timeline.proto. 64-bit integers are strings, and default values are omitted.

export interface Timeline {
  now_ms: string;
  load?: Load[];
  events?: ClusterEvent[];
  slow_requests?: SlowRequest[];
  names?: { id: string; name: string }[];
}

export interface Load {
  time_ms: string;
  reads_per_second?: number;
  writes_per_second?: number;
  received_bytes_per_second?: number;
  sent_bytes_per_second?: number;
  read_p99_us?: number;
  write_p99_us?: number;
  sync_p50_us?: number;
  sync_p99_us?: number;
}

export interface ClusterEvent {
  time_ms: string;
  /** A number if it comes from a member of a later version. */
  kind: string | number;
  reporters: string[];
  subject?: string;
  term?: string;
  detail?: string;
}

export interface SlowRequest {
  time_ms: string;
  member: string;
  took_us?: string;
  method: string;
  address: string;
  user?: string;
  key?: string;
  range_end?: string;
  request_bytes?: string;
  response_bytes?: string;
}

/** The last response. It is kept while calls fail. */
export const timeline = signal<Timeline>();

/** When leaders were elected, in Unix milliseconds. */
export const elections = computed(() =>
  (timeline.value?.events ?? [])
    .filter((event) => event.kind === "KIND_ELECTED")
    .map((event) => int(event.time_ms)),
);

export async function loadTimeline(minutes: number, signal: AbortSignal) {
  const request = { seconds: 60 * minutes };
  const options = { signal, isLocal: true };
  timeline.value = await call<Timeline>("/balsa/v1/monitor/timeline", request, options);
}

/** The name of a member, which may have been removed since. */
export function nameOfId(id: string): string {
  const known = [...cluster.value!.members, ...(timeline.value?.names ?? [])];
  return known.find((member) => member.id === id && member.name)?.name ?? hexId(id);
}

/** How many seconds ago something happened. The browser's clock may differ from the member's. */
export const secondsSince = (timeMs: number) =>
  Math.max(0, int(timeline.value?.now_ms) - timeMs) / 1000;
