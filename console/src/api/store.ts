// The calls for keys, with bytes and numbers converted. A revision of 0 means the latest.

import { type Bytes, EMPTY, fromBase64, prefixEnd, toBase64 } from "./bytes";
import { hasLeader, int, responder } from "./cluster";
import { ApiError, Code, call, isReadOnly, silence, stream } from "./transport";

/** A version of a key, or a deletion, whose `version` is 0. */
export interface Version {
  revision: number;
  version: number;
  /** The lease's id, in decimal. */
  lease?: string;
  size: number;
}

export interface KeyValue extends Version {
  key: Bytes;
  value: Bytes;
  created: number;
}

/** A directory has `keys`, and a key has a `version`. */
export interface Child {
  key: Bytes;
  keys: number;
  version?: Version;
}

export interface Match {
  key: Bytes;
  version: Version;
  excerpt: Bytes;
}

export interface Query {
  prefix: Bytes;
  text: Bytes;
  inValues: boolean;
  revision: number;
}

/** A change that applies only if the key was last written at `expected`; 0 if it does not exist. */
export interface Change {
  key: Bytes;
  expected: number;
  /** `null` deletes the key. */
  value: Bytes | null;
  /** The lease of a key that does not exist yet. */
  lease?: string;
}

/** A message in the gateway's JSON. */
type Json = any;

/** How many children of a directory are a page. */
const PAGE_SIZE = 100;
/** How long a watch may be silent before it has caught up. */
const WATCH_TIMEOUT_MS = 4000;

/** Calls a method that changes something. */
export function write<T = Json>(path: string, request: object): Promise<T> {
  return isReadOnly ? Promise.reject(new Error("this console is read-only")) : call(path, request);
}

/** Reads linearizably if that is possible, and otherwise what this member has. A banner says so. */
function read(path: string, request: object, signal?: AbortSignal): Promise<Json> {
  const serializable = !hasLeader.peek() || responder.peek()?.status?.role === "ROLE_LEARNER";
  return call(path, { ...request, serializable }, { signal, isLocal: serializable });
}

export function rangeOf(prefix: Bytes) {
  return { key: toBase64(prefix || ("\0" as Bytes)), range_end: toBase64(prefixEnd(prefix)) };
}

/** A page of a directory. The server ends its page early if it has skipped many deleted keys. */
export async function list(prefix: Bytes, start: Bytes, revision: number, signal?: AbortSignal) {
  const childOf = ({ key, keys, version }: Json): Child => ({
    key: fromBase64(key),
    keys: int(keys),
    version: version && versionOf(version),
  });
  const items: Child[] = [];
  for (;;) {
    const limit = PAGE_SIZE - items.length;
    const request = { prefix: toBase64(prefix), start: toBase64(start), revision, limit };
    const page = await read("/balsa/v1/monitor/list", request, signal);
    items.push(...(page.children ?? []).map(childOf));
    start = fromBase64(page.next);
    if (!start || items.length >= PAGE_SIZE)
      return { items, next: start || undefined, keys: int(page.keys) };
  }
}

/** The revisions that can be read. */
export async function revisions(signal: AbortSignal) {
  const page = await read("/balsa/v1/monitor/list", { limit: 1 }, signal);
  return { oldest: int(page.oldest_revision), latest: int(page.revision) };
}

export async function search(query: Query, start: Bytes, limit: number, signal: AbortSignal) {
  const request = {
    prefix: toBase64(query.prefix),
    text: toBase64(query.text),
    in_values: query.inValues,
    ignore_case: true,
    revision: query.revision,
    start: toBase64(start),
    limit,
  };
  const step = await read("/balsa/v1/monitor/search", request, signal);
  const matchOf = ({ key, version, excerpt }: Json): Match => ({
    key: fromBase64(key),
    version: versionOf(version),
    excerpt: fromBase64(excerpt),
  });
  return {
    matches: (step.matches ?? []).map(matchOf) as Match[],
    next: step.next ? fromBase64(step.next) : undefined,
    examined: int(step.examined),
    remaining: int(step.remaining),
  };
}

export async function history(key: Bytes, revision: number, signal: AbortSignal) {
  const page = await read("/balsa/v1/monitor/history", { key: toBase64(key), revision }, signal);
  return {
    items: (page.versions ?? []).map(versionOf) as Version[],
    next: page.next ? int(page.next) : undefined,
    oldest: int(page.oldest_revision),
  };
}

export async function get(key: Bytes, revision: number, signal?: AbortSignal) {
  const { kvs } = await read("/v3/kv/range", { key: toBase64(key), revision }, signal);
  return kvs ? keyValueOf(kvs[0]) : null;
}

/** Reads several keys at one revision. */
export async function getAll(
  keys: { key: Bytes; at?: number }[],
  signal: AbortSignal,
): Promise<(KeyValue | null)[]> {
  const success = keys.map(({ key, at }) => ({
    request_range: { key: toBase64(key), revision: at },
  }));
  const { responses } = await call<Json>("/v3/kv/txn", { success }, { signal });
  return responses.map(({ response_range: { kvs } }: Json) => (kvs ? keyValueOf(kvs[0]) : null));
}

/** A page of the keys with a prefix. `count` includes those of later pages. */
export async function getPage(
  {
    prefix,
    start = EMPTY,
    limit,
    revision,
  }: { prefix: Bytes; start?: Bytes; limit: number; revision: number },
  signal: AbortSignal,
) {
  const range = { ...rangeOf(prefix), ...(start && { key: toBase64(start) }) };
  const page = await read("/v3/kv/range", { ...range, limit, revision }, signal);
  const kvs: KeyValue[] = (page.kvs ?? []).map(keyValueOf);
  return { kvs, count: int(page.count), latest: int(page.header.revision) };
}

/** The number of keys with a prefix, and the revision that has that many. */
export async function count(prefix: Bytes, signal: AbortSignal) {
  const range = await read("/v3/kv/range", { ...rangeOf(prefix), count_only: true }, signal);
  return { keys: int(range.count), revision: int(range.header.revision) };
}

/** Applies all changes, or none if any key has changed. Existing keys keep their leases. */
export async function commit(changes: Change[]): Promise<boolean> {
  const compare = changes.map(({ key, expected }) => ({
    key: toBase64(key),
    target: "MOD",
    mod_revision: expected,
  }));
  const success = changes.map(({ key, expected, value, lease }) =>
    value === null
      ? { request_delete_range: { key: toBase64(key) } }
      : {
          request_put: {
            key: toBase64(key),
            value: toBase64(value),
            lease,
            ignore_lease: expected > 0,
          },
        },
  );
  return (await write("/v3/kv/txn", { compare, success })).succeeded === true;
}

/** Returns the number of deleted keys, or `undefined` if a key was written after `revision`. */
export async function deletePrefix(prefix: Bytes, revision: number) {
  const compare = [
    { ...rangeOf(prefix), target: "MOD", result: "LESS", mod_revision: revision + 1 },
  ];
  const success = [{ request_delete_range: rangeOf(prefix) }];
  const { succeeded, responses } = await write("/v3/kv/txn", { compare, success });
  return succeeded ? int(responses[0].response_delete_range.deleted) : undefined;
}

/** A lease's time in seconds, with its keys if they are wanted. `remaining` is -1 once it has ended. */
export async function timeToLive(ID: string, keys: boolean, signal?: AbortSignal) {
  const lease = await call<Json>("/v3/lease/timetolive", { ID, keys }, { signal });
  return {
    id: ID,
    remaining: int(lease.TTL),
    granted: int(lease.grantedTTL),
    keys: ((lease.keys ?? []) as string[]).map((key) => fromBase64(key)),
  };
}

export interface Event extends Version {
  key: Bytes;
}

/** What a watch has learned. All changes up to `revision` have been delivered or declared lost. */
export interface Update {
  revision: number;
  /** The events of whole revisions. */
  events: Event[];
  /** Whether changes up to `revision` were compacted before they arrived. */
  isLost?: boolean;
  /** Whether `revision` is the member's latest. */
  isCurrent?: boolean;
}

export interface WatchOptions {
  prefix: Bytes;
  /** The last revision that is known already. */
  after: number;
  onlyDeletions?: boolean;
  /** How long the watch goes on once it has caught up. */
  lingerMs: number;
}

/**
 * Yields the changes under a prefix, without their values. A browser cannot ask for progress on an
 * open stream, so the watch ends soon after it has caught up, and its caller opens the next one.
 */
export async function* watch(options: WatchOptions, signal: AbortSignal): AsyncGenerator<Update> {
  const { prefix, after, onlyDeletions, lingerMs } = options;
  const filters = onlyDeletions ? ["NOPUT"] : [];
  const create_request = { ...rangeOf(prefix), start_revision: after + 1, fragment: true, filters };
  const requests = [{ create_request }, { progress_request: {} }];
  const ending = new AbortController();
  let timer = setTimeout(() => ending.abort(), WATCH_TIMEOUT_MS);
  let isCurrent = false;
  let events: Event[] = [];

  try {
    const either = { signal: AbortSignal.any([signal, ending.signal]) };
    for await (const message of stream<Json>("/v3/watch", requests, either)) {
      if (message.cancel_reason) {
        const isDenied = /permission denied/.test(message.cancel_reason);
        throw new ApiError(isDenied ? Code.denied : 2, message.cancel_reason);
      }
      if (message.compact_revision) {
        yield { revision: int(message.compact_revision) - 1, events: [], isLost: true };
        return;
      }

      // A watch that begins in the future gets no progress, and has nothing to catch up with.
      const latest = int(message.header.revision);
      const hasCaughtUp = message.created ? latest <= after : !message.events;
      if (!isCurrent) {
        clearTimeout(timer);
        timer = setTimeout(() => ending.abort(), hasCaughtUp ? lingerMs : WATCH_TIMEOUT_MS);
        isCurrent = hasCaughtUp;
      }

      for (const { kv } of message.events ?? []) events.push(eventOf(kv));
      if (hasCaughtUp) yield { revision: latest, events: [], isCurrent: true };
      else if (message.events && !message.fragment) {
        yield { revision: events.at(-1)!.revision, events };
        events = [];
      }
    }
  } catch (error) {
    if (!ending.signal.aborted) throw error;
  } finally {
    clearTimeout(timer);
  }
  if (!isCurrent) throw silence();
}

function eventOf(kv: Json): Event {
  const padding = kv.value?.slice(-2).split("=").length - 1;
  return {
    ...versionOf(kv),
    key: fromBase64(kv.key),
    size: kv.value ? (kv.value.length / 4) * 3 - padding : 0,
  };
}

function versionOf({ mod_revision, version, lease, value_bytes }: Json = {}): Version {
  return { revision: int(mod_revision), version: int(version), lease, size: int(value_bytes) };
}

function keyValueOf(kv: Json): KeyValue {
  const [key, value] = [fromBase64(kv.key), fromBase64(kv.value)];
  return { ...versionOf(kv), key, value, size: value.length, created: int(kv.create_revision) };
}
