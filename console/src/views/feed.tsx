// The changes under a prefix, as they happen. After a pause or a broken connection, the feed resumes
// where it was.

import { Activity, Pause, Play } from "lucide-preact";
import { useEffect, useMemo, useState } from "preact/hooks";
import { type Bytes, escape, label, unescape } from "../api/bytes";
import { type Event, revisions, watch } from "../api/store";
import { ApiError, Code } from "../api/transport";
import { Badge, Card, Empty, Failure, Heading, Loading, Note, Table } from "../ui/basics";
import { count, plural, size } from "../ui/format";
import { go, link, route } from "../ui/route";

const MAX_ROWS = 200;
/** The feed begins this many revisions in the past. */
const RECENT_REVISIONS = 50;
const REDRAW_MS = 250;
const RECONNECT_MS = 1000;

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
  /** The last revision with events, and how many of them have arrived. */
  revision: number;
  ofRevision: number;
  isConnected: boolean;
  hasGap: boolean;
  error?: Error;
}

async function follow(prefix: Bytes, log: Log, signal: AbortSignal) {
  while (!signal.aborted) {
    try {
      log.revision ||= await revisions(signal).then(({ oldest, latest }) =>
        Math.max(oldest, latest - RECENT_REVISIONS),
      );
      // A revision may arrive in fragments, so this asks for the last one again.
      let [repeated, from] = [log.ofRevision, log.revision];
      for await (const { events, compacted, rejection } of watch(prefix, log.revision, signal)) {
        if (rejection)
          throw new ApiError(/permission denied/.test(rejection) ? Code.denied : 2, rejection);
        if (compacted) {
          Object.assign(log, { revision: compacted, ofRevision: 0, hasGap: log.total > 0 });
          break;
        }
        Object.assign(log, { isConnected: true, error: undefined });
        for (const event of events) {
          if (event.revision === from && repeated-- > 0) continue;
          log.ofRevision = event.revision === log.revision ? log.ofRevision + 1 : 1;
          log.revision = event.revision;
          log.events.push({ ...event, id: log.total++ });
        }
        log.events.splice(0, log.events.length - MAX_ROWS);
      }
    } catch (error) {
      if (!signal.aborted) log.error = error as Error;
    }
    log.isConnected = false;
    if (log.error instanceof ApiError && log.error.kind === "denied") return;
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
}

function Changes({ prefix }: { prefix: Bytes }) {
  const log = useMemo<Log>(
    () => ({ events: [], total: 0, revision: 0, ofRevision: 0, isConnected: false, hasGap: false }),
    [],
  );
  const [isPaused, setPaused] = useState(false);
  const [, redraw] = useState("");
  useEffect(() => {
    if (isPaused) return;
    const controller = new AbortController();
    follow(prefix, log, controller.signal);
    const timer = setInterval(
      () => redraw(`${log.total} ${log.isConnected} ${log.error}`),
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
      {log.hasGap && (
        <Note>Some changes are missing here, because they were compacted before they arrived.</Note>
      )}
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
