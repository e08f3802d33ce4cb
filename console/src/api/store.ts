// The calls for keys, with bytes and numbers converted. A revision of 0 means the latest.

import { type Bytes, EMPTY, fromBase64, prefixEnd, toBase64 } from "./bytes";
import { hasLeader, int, responder } from "./cluster";
import { call, isReadOnly, stream } from "./transport";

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
}

/** A message in the gateway's JSON. */
type Json = any;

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

export async function list(prefix: Bytes, start: Bytes, revision: number, signal?: AbortSignal) {
  const request = { prefix: toBase64(prefix), start: toBase64(start), revision };
  const page = await read("/balsa/v1/monitor/list", request, signal);
  const childOf = ({ key, keys, version }: Json): Child => ({
    key: fromBase64(key),
    keys: int(keys),
    version: version && versionOf(version),
  });
  return {
    items: (page.children ?? []).map(childOf) as Child[],
    next: page.next ? fromBase64(page.next) : undefined,
    keys: int(page.keys),
  };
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
export async function getAll(keys: Bytes[], signal: AbortSignal): Promise<(KeyValue | null)[]> {
  const success = keys.map((key) => ({ request_range: { key: toBase64(key) } }));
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

export async function count(prefix: Bytes, signal: AbortSignal) {
  return int((await read("/v3/kv/range", { ...rangeOf(prefix), count_only: true }, signal)).count);
}

/** Applies all changes, or none if any key has changed. Existing keys keep their leases. */
export async function commit(changes: Change[]): Promise<boolean> {
  const compare = changes.map(({ key, expected }) => ({
    key: toBase64(key),
    target: "MOD",
    mod_revision: expected,
  }));
  const success = changes.map(({ key, expected, value }) =>
    value === null
      ? { request_delete_range: { key: toBase64(key) } }
      : { request_put: { key: toBase64(key), value: toBase64(value), ignore_lease: expected > 0 } },
  );
  return (await write("/v3/kv/txn", { compare, success })).succeeded === true;
}

/** Returns the number of deleted keys. */
export async function deletePrefix(prefix: Bytes) {
  return int((await write("/v3/kv/deleterange", rangeOf(prefix))).deleted);
}

export interface Event extends Version {
  key: Bytes;
}

/** Yields the changes under a prefix from a revision on, without their values, until it fails. */
export async function* watch(prefix: Bytes, start: number, signal: AbortSignal) {
  const create_request = { ...rangeOf(prefix), start_revision: start, fragment: true };
  for await (const update of stream<Json>("/v3/watch", { create_request }, { signal })) {
    const events: Event[] = (update.events ?? []).map(({ kv }: Json) => ({
      ...versionOf(kv),
      key: fromBase64(kv.key),
      size: kv.value ? (kv.value.length / 4) * 3 - kv.value.slice(-2).split("=").length + 1 : 0,
    }));
    const compacted = int(update.compact_revision);
    yield { events, compacted, rejection: update.cancel_reason as string | undefined };
  }
}

function versionOf({ mod_revision, version, lease, value_bytes }: Json = {}): Version {
  return { revision: int(mod_revision), version: int(version), lease, size: int(value_bytes) };
}

function keyValueOf(kv: Json): KeyValue {
  const [key, value] = [fromBase64(kv.key), fromBase64(kv.value)];
  return { ...versionOf(kv), key, value, size: value.length, created: int(kv.create_revision) };
}
