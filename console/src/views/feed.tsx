// The changes under a prefix, as they happen. After a pause or a broken connection, the feed resumes
// where it was.

import { Activity, Pause, Play } from "lucide-preact";
import { useEffect, useMemo, useState } from "preact/hooks";
import { type Bytes, escape, label, unescape } from "../api/bytes";
import { type Event, get, revisions, watch } from "../api/store";
import { ApiError } from "../api/transport";
import { Badge, Card, Empty, Failure, Heading, Loading, Note, Table } from "../ui/basics";
import { count, plural, size } from "../ui/format";
import { go, link, route } from "../ui/route";

const MAX_ROWS = 200;
/** The feed begins this many revisions in the past. */
const RECENT_REVISIONS = 50;
const REDRAW_MS = 250;
const RECONNECT_MS = 1000;
/** How often the feed makes sure that it is current. */
const CONFIRM_MS = 2000;

export function Feed() {
  const prefix = route.value.bytes("prefix");
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget as HTMLFormElement);
    go(link("feed", { prefix: unescape(String(form.get("prefix"))) }));
  };
  return (
    <>
      <Heading title="Live feed" />
      <form class="filters" onSubmit={submit}>
        <input
          class="grow"
          name="prefix"
          aria-label="Prefix"
          placeholder="Prefix; all keys if empty"
          ref={(input) => void (input && (input.value = escape(prefix)))}
          spellcheck={false}
        />
        <button class="primary">
          <Activity size={15} />
          Watch
        </button>
      </form>
      <Changes key={prefix} prefix={prefix} />
    </>
  );
}

/** What has been received. It changes with every event, and is drawn at an interval. */
interface Log {
  /** Oldest first. */
  events: (Event & { id: number })[];
  total: number;
  /** All changes up to this revision have arrived, or are in `gap`. */
  revision: number;
  /** The revision at which the feed began. It is unset at first. */
  began?: number;
  isConnected: boolean;
  /** Why changes may be missing. */
  gap?: string;
  error?: Error;
}

async function follow(prefix: Bytes, log: Log, signal: AbortSignal) {
  while (!signal.aborted) {
    try {
      await recheck(log, signal);
      while (!signal.aborted) await receive(prefix, log, signal);
    } catch (error) {
      log.isConnected = false;
      if (signal.aborted) return;
      log.error = error as Error;
      if (error instanceof ApiError && error.kind === "denied") return;
      await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
    }
  }
}

/** Finds where to go on. While the feed was away, a restore may have replaced the history. */
async function recheck(log: Log, signal: AbortSignal) {
  const { oldest, latest } = await revisions(signal);
  log.began ??= log.revision = Math.max(oldest - 1, latest - RECENT_REVISIONS);
  if (latest < log.revision) return;

  const last = log.events.at(-1);
  if (last && oldest <= last.revision && last.revision <= latest) {
    const stored = await get(last.key, last.revision, signal);
    if (stored?.revision !== (last.version ? last.revision : undefined))
      log.gap = `The history has been replaced, as by a restore. Rows up to revision ${count(last.revision)} may have been undone, and changes may be missing.`;
  }
  log.revision = Math.min(log.revision, Math.max(last?.revision ?? log.began, oldest));
}

/** Adds the changes of one watch to the log. */
async function receive(prefix: Bytes, log: Log, signal: AbortSignal) {
  for await (const update of watch({ prefix, after: log.revision, lingerMs: CONFIRM_MS }, signal)) {
    const { revision, events, isLost, isCurrent } = update;
    if (revision < log.revision) {
      // This member may only lag behind the one that has responded before.
      if ((await revisions(signal)).latest >= log.revision) continue;
      log.gap = `The cluster has gone back from revision ${count(log.revision)}, as after a restore. The older rows may have been undone.`;
      log.revision = revision;
      return;
    }
    if (isLost) {
      log.gap = `Changes may be missing: the revisions ${count(log.revision + 1)} to ${count(revision)} were compacted before they arrived.`;
    }

    log.revision = revision;
    if (isCurrent) Object.assign(log, { isConnected: true, error: undefined });
    const shown = events.slice(-MAX_ROWS);
    log.total += events.length;
    log.events.push(...shown.map((event, at) => ({ ...event, id: log.total - shown.length + at })));
    log.events.splice(0, log.events.length - MAX_ROWS);
  }
}

function Changes({ prefix }: { prefix: Bytes }) {
  const log = useMemo<Log>(() => ({ events: [], total: 0, revision: 0, isConnected: false }), []);
  const [isPaused, setPaused] = useState(false);
  const [, redraw] = useState("");
  useEffect(() => {
    if (isPaused) return;
    const controller = new AbortController();
    follow(prefix, log, controller.signal);
    const timer = setInterval(
      () => redraw(`${log.total} ${log.isConnected} ${log.error} ${log.gap}`),
      REDRAW_MS,
    );
    return () => {
      controller.abort();
      clearInterval(timer);
    };
  }, [isPaused]);

  const isDenied = log.error instanceof ApiError && log.error.kind === "denied";
  const aside = !isDenied && (
    <>
      {plural(log.total, "change")}
      {log.total > MAX_ROWS && `, the last ${MAX_ROWS} shown`}
      {isPaused ? (
        <Badge>Paused</Badge>
      ) : log.isConnected ? (
        <Badge tone="good">Live</Badge>
      ) : (
        <Badge tone="warn">Connecting</Badge>
      )}
      <button onClick={() => setPaused(!isPaused)}>
        {isPaused ? (
          <>
            <Play size={15} />
            Resume
          </>
        ) : (
          <>
            <Pause size={15} />
            Pause
          </>
        )}
      </button>
    </>
  );
  return (
    <>
      {log.gap && <Note>{log.gap}</Note>}
      <Card title={prefix ? `Changes under ${label(prefix, 60)}` : "All changes"} aside={aside}>
        {log.error && (isDenied || log.total === 0) ? (
          <Failure
            error={log.error}
            denied="Watching needs read permission on the whole prefix. Enter a prefix that your roles cover."
          />
        ) : log.total > 0 ? (
          <Table name="Changes" columns={[">Revision", "Change", "Key", ">Size"]}>
            {log.events.toReversed().map(({ id, key, revision, version, size: bytes }) => (
              <tr key={id}>
                <td class="number narrow muted">{count(revision)}</td>
                <td class="narrow">
                  <ChangeBadge version={version} />
                </td>
                <td>
                  <a class="key" href={link("keys", { key, tab: "history", to: revision })}>
                    {label(key)}
                  </a>
                </td>
                <td class="number">{version > 0 && size(bytes)}</td>
              </tr>
            ))}
          </Table>
        ) : log.isConnected ? (
          <Empty icon={Activity} title="Waiting for changes">
            <p>Each put and delete under this prefix appears here.</p>
          </Empty>
        ) : (
          <Loading />
        )}
      </Card>
    </>
  );
}

export function ChangeBadge({ version }: { version: number }) {
  return version === 0 ? (
    <Badge tone="bad">Deleted</Badge>
  ) : version === 1 ? (
    <Badge tone="good">Created</Badge>
  ) : (
    <Badge>Updated</Badge>
  );
}
