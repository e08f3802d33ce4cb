// Export and import of a prefix as JSON:
//
//   { "format": "balsa-export/1", "prefix": "app/", "revision": 12, "keys": [
//     { "key": "app/name", "value": "shop" },
//     { "key": "app/icon", "value_base64": "iVBORw0K" } ] }
//
// A prefix, key or value that is not UTF-8 is in a field with the suffix `_base64`.

import { type Bytes, EMPTY, concat, fromBase64, fromText, label, toBase64, toText } from "./bytes";
import { type Change, type KeyValue, commit, getAll, getPage, timeToLive, watch } from "./store";
import { ApiError, Code } from "./transport";

const FORMAT = "balsa-export/1";
const ETCDCTL_FIELDS = ["key", "value", "create_revision", "mod_revision", "version", "lease"];
/** The size that a request or a response should have. */
const BATCH_BYTES = 512 << 10;
/** etcd's default for the operations in a transaction. */
const BATCH_KEYS = 128;

export interface Entry {
  key: Bytes;
  value: Bytes;
  /** The lease of a deleted key that comes back. Files have none. */
  lease?: string;
}

type Progress = (done: number, total: number) => void;

/** Yields all keys with a prefix at one revision, in pages. */
async function* readPrefix(
  prefix: Bytes,
  revision: number,
  progress: Progress,
  signal: AbortSignal,
) {
  for (let start = EMPTY, limit = 16, done = 0; ;) {
    let page;
    try {
      page = await getPage({ prefix, start, limit, revision }, signal);
    } catch (error) {
      if (!isTooLarge(error) || limit === 1) throw error;
      limit = 1;
      continue;
    }
    const { kvs, count, latest } = page;
    revision ||= latest;
    yield { kvs, revision };
    progress(done + kvs.length, done + count);
    done += kvs.length;
    if (kvs.length === count) return;
    start = concat(kvs.at(-1)!.key, "\0" as Bytes);
    limit = Math.ceil(Math.min(2 * limit, (limit * BATCH_BYTES) / sizeOf(kvs)));
  }
}

/** Reads all keys with a prefix at one revision. */
export async function exportPrefix(
  prefix: Bytes,
  revision: number,
  progress: Progress,
  signal: AbortSignal,
) {
  // Browsers move large blobs to disk.
  const parts: Blob[] = [];
  for await (const page of readPrefix(prefix, revision, progress, signal)) {
    revision = page.revision;
    const lines = page.kvs.map((kv) =>
      JSON.stringify({ ...field("key", kv.key), ...field("value", kv.value) }),
    );
    parts.push(new Blob([parts.length ? ",\n" : "", lines.join(",\n")]));
  }
  const head = JSON.stringify({ format: FORMAT, ...field("prefix", prefix), revision });
  return new Blob([head.slice(0, -1), ',"keys":[\n', ...parts, "\n]}\n"]);
}

/** The revision of the last deletion of each key that has been deleted after a revision. */
export async function lastDeletions(prefix: Bytes, after: number, signal: AbortSignal) {
  const deletions = new Map<Bytes, number>();
  for await (const update of watch({ prefix, after, onlyDeletions: true, lingerMs: 0 }, signal)) {
    if (update.isLost) throw new Error("The history has been compacted in the meantime");
    for (const { key, revision } of update.events) deletions.set(key, revision);
  }
  return deletions;
}

/**
 * Finds the last values of the deleted keys that do not exist now. `ended` is the number of further
 * such keys whose lease has ended, so that they would be gone anyway.
 */
export async function planUndelete(
  deletions: Map<Bytes, number>,
  progress: Progress,
  signal: AbortSignal,
) {
  const missing: Planned[] = [];
  const wanted = [...deletions].map(([key, revision]) => ({ key, value: EMPTY, at: revision - 1 }));
  const find = async (batch: typeof wanted) => {
    const kvs = (await getAll(batch, signal)).filter((kv) => kv !== null);
    const plan = await planImport(kvs, () => {}, signal);
    missing.push(...plan.filter((entry) => entry.effect === "new"));
    return true;
  };
  await inBatches(wanted, find, progress, signal);
  const endedLeases = new Set<string | undefined>();
  for (const lease of new Set(missing.map((entry) => entry.lease))) {
    if (lease && (await timeToLive(lease, false, signal)).remaining < 0) endedLeases.add(lease);
  }
  const plan = missing.filter((entry) => !endedLeases.has(entry.lease));
  return { plan, ended: missing.length - plan.length };
}

/** Parses an export, or the output of `etcdctl get -w json`. `isCut` says that `--limit` has cut that. */
export function parseExport(content: ArrayBuffer): {
  prefix: Bytes;
  entries: Entry[];
  isCut: boolean;
} {
  let text, file;
  try {
    text = new TextDecoder("utf-8", { fatal: true }).decode(content);
  } catch {
    throw new Error(
      "The file is not in UTF-8. It may be in Windows-1252, or in UTF-16, which PowerShell writes by default. Save it as UTF-8.",
    );
  }
  try {
    file = JSON.parse(text);
  } catch (error) {
    throw new Error(`The file is not JSON in UTF-8: ${(error as Error).message}`);
  }
  if (repeatsField(text, file))
    throw new Error("An object in the file has the same field twice. Are two entries joined?");
  // etcdctl leaves out an empty value, so a misspelt field would pass for one.
  const ofEtcdctl = (kv: any) =>
    Object.keys(kv ?? {}).every((name) => ETCDCTL_FIELDS.includes(name)) && {
      key_base64: kv?.key,
      value_base64: kv?.value ?? "",
    };
  // Without any keys, etcdctl prints only the header.
  const kvs = file?.kvs ?? (file?.header?.revision ? [] : undefined);
  const items = file?.format === FORMAT ? file.keys : kvs?.map?.(ofEtcdctl);
  if (!Array.isArray(items)) {
    throw new Error("The file is neither an export nor the output of etcdctl get -w json.");
  }
  const prefix = "prefix" in file || "prefix_base64" in file ? bytesOf(file, "prefix") : EMPTY;
  if (prefix === undefined) throw new Error("The file's prefix is not valid.");
  const seen = new Set();
  const entries = items.map((item, index) => {
    const [key, value] = [bytesOf(item, "key"), bytesOf(item, "value")];
    if (!key || value === undefined)
      throw new Error(`Entry ${index + 1} lacks a valid key or value.`);
    if (!key.startsWith(prefix)) throw new Error(`${label(key)} is outside the file's prefix.`);
    if (seen.has(key)) throw new Error(`${label(key)} occurs twice.`);
    seen.add(key);
    return { key, value };
  });
  return { prefix, entries, isCut: file.more === true };
}

/** `JSON.parse` keeps only the last of two fields with one name, so compare the numbers of fields. */
function repeatsField(text: string, parsed: unknown): boolean {
  // Outside of strings, each colon belongs to one field.
  const fields = (json: string) => json.replace(/\\./g, "").replace(/"[^"]*"|[^":]+/g, "").length;
  return fields(text) !== fields(JSON.stringify(parsed));
}

export interface Planned extends Entry {
  effect: "new" | "changed" | "unchanged";
  /** The revision of the key when it was compared. */
  expected: number;
}

/** Compares entries with the store. */
export async function planImport(entries: Entry[], progress: Progress, signal: AbortSignal) {
  const plan: Planned[] = [];
  const compare = async (batch: Entry[]) => {
    const found = await getAll(batch, signal);
    plan.push(...batch.map((entry, at) => planned(entry, found[at])));
    return true;
  };
  await inBatches(entries, compare, progress, signal);
  return plan;
}

function planned(entry: Entry, found: KeyValue | null): Planned {
  const effect = !found ? "new" : found.value === entry.value ? "unchanged" : "changed";
  return { ...entry, effect, expected: found?.revision ?? 0 };
}

/**
 * Writes the entries in batches. Returns those that were skipped, since their key has changed. If it
 * fails or is aborted, its error says how far it came.
 */
export async function applyImport(
  plan: (Entry & Change)[],
  progress: Progress,
  signal: AbortSignal,
) {
  let written = 0;
  const write = async (batch: Change[]) => {
    const isWritten = await commit(batch);
    if (isWritten) written += batch.length;
    return isWritten;
  };
  try {
    return await inBatches(plan, write, progress, signal);
  } catch (error) {
    const reached = `${written.toLocaleString("en")} of ${plan.length.toLocaleString("en")} keys`;
    const isUnknown = error instanceof ApiError && /unreachable|no-quorum/.test(error.kind);
    const why = error === signal.reason ? "you cancelled" : (error as Error).message;
    throw new Error(`Stopped after writing ${isUnknown ? "at least " : ""}${reached}: ${why}`);
  }
}

/**
 * Passes all entries to `run`. A batch that is too large, or for which `run` returns false, is split
 * in halves. Returns the single entries for which it returned false.
 */
async function inBatches<T extends Entry>(
  entries: T[],
  run: (batch: T[]) => Promise<boolean>,
  progress: Progress,
  signal: AbortSignal,
) {
  const failed: T[] = [];
  let done = 0;
  const attempt = async (batch: T[]) => {
    signal.throwIfAborted();
    const isSingle = batch.length === 1;
    const splits = (error: Error) => {
      if (!isTooLarge(error)) throw error;
      if (!isSingle) return false;
      throw new Error(
        `${label(batch[0].key)} is too large for a guarded write. Use kvctl put for it`,
      );
    };
    const isDone = (isSingle || sizeOf(batch) <= BATCH_BYTES) && (await run(batch).catch(splits));
    if (!isDone && !isSingle) {
      await attempt(batch.slice(0, batch.length >> 1));
      await attempt(batch.slice(batch.length >> 1));
      return;
    }
    if (!isDone) failed.push(batch[0]);
    progress((done += batch.length), entries.length);
  };
  for (let at = 0; at < entries.length; at += BATCH_KEYS) {
    await attempt(entries.slice(at, at + BATCH_KEYS));
  }
  return failed;
}

/** Whether a request was rejected, before it had any effect, for its size or that of its response. */
function isTooLarge(error: unknown): boolean {
  if (!(error instanceof ApiError)) return false;
  return (
    /request is too large|too many operations/.test(error.message) ||
    (error.code === Code.exhausted &&
      /memory limit|exceeds the limit|larger than max/.test(error.message))
  );
}

function sizeOf(entries: Entry[]) {
  return entries.reduce((sum, { key, value }) => sum + key.length + value.length + 64, 0);
}

function field(name: string, bytes: Bytes) {
  const text = toText(bytes);
  return text === undefined ? { [`${name}_base64`]: toBase64(bytes) } : { [name]: text };
}

function bytesOf(object: any, name: string): Bytes | undefined {
  const [text, encoded] = [object?.[name], object?.[`${name}_base64`]];
  // Half of a surrogate pair has no bytes, and would become a replacement character.
  if (encoded === undefined)
    return typeof text === "string" && text.isWellFormed() ? fromText(text) : undefined;
  try {
    // The browser also decodes text with spaces, or with its end cut off.
    const bytes = fromBase64(encoded);
    return text === undefined && toBase64(bytes) === encoded ? bytes : undefined;
  } catch {
    return undefined;
  }
}
