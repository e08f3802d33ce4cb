// One key: its value, and its history.

import { FileX, History, Pencil, Plus, Trash2, Undo2 } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { type Bytes, label } from "../../api/bytes";
import * as store from "../../api/store";
import { Empty, Facts, Loaded, Table } from "../../ui/basics";
import { Action, CHANGED, Confirm } from "../../ui/dialog";
import { count, size } from "../../ui/format";
import { useOnce, usePages, useQuery } from "../../ui/query";
import { go, link, route } from "../../ui/route";
import { Diff, Value } from "../../ui/value";
import { ChangeBadge } from "../feed";
import { LeaseLink } from "../leases";
import { Editor } from "./editor";

export function KeyPane({
  of,
  rev,
  header,
}: {
  of: Bytes;
  rev: number;
  header: (actions: ComponentChildren) => ComponentChildren;
}) {
  const at = route.value;
  const isHistory = at.bytes("tab") === "history";
  const query = useQuery((signal) => store.get(of, rev, signal), [of, rev]);
  const kv = query.data;
  const actions = rev ? (
    kv && (
      <Action icon={Undo2} opens={<RestoreDialog of={of} rev={rev} />}>
        Restore this version
      </Action>
    )
  ) : kv ? (
    <>
      <Action icon={Pencil} opens={<Editor of={of} base={kv} />}>
        Edit
      </Action>
      <Action icon={Trash2} danger opens={<DeleteDialog kv={kv} />}>
        Delete
      </Action>
    </>
  ) : (
    kv === null && (
      <Action icon={Plus} opens={<Editor of={of} />}>
        Create
      </Action>
    )
  );
  return (
    <>
      {header(actions)}
      {kv && (
        <div class="padded">
          <Facts
            facts={{
              Size: size(kv.size),
              Version: count(kv.version),
              "Modified at revision": count(kv.revision),
              "Created at revision": count(kv.created),
              Lease: kv.lease && <LeaseLink id={kv.lease} />,
            }}
          />
        </div>
      )}
      <div class="tabs">
        <a href={link("keys", { key: of, rev })} aria-current={isHistory ? undefined : "page"}>
          Value
        </a>
        <a
          href={link("keys", { key: of, rev, tab: "history" })}
          aria-current={isHistory ? "page" : undefined}
        >
          History
        </a>
      </div>
      {isHistory ? (
        <KeyHistory of={of} rev={rev} />
      ) : (
        <Loaded query={query}>
          {(kv) =>
            kv ? (
              <Value
                of={of}
                value={kv.value}
                format={at.bytes("as")}
                onFormat={(format) => go(at.with({ as: format }))}
              />
            ) : (
              <Empty
                icon={FileX}
                title={rev ? "This key did not exist at this revision" : "This key does not exist"}
              >
                <p>If it was deleted, its history may still have its values.</p>
              </Empty>
            )
          }
        </Loaded>
      )}
    </>
  );
}

/** The versions, and the difference between the revisions `from` and `to` of the URL. */
function KeyHistory({ of, rev }: { of: Bytes; rev: number }) {
  const at = route.value;
  const pages = usePages((from: number, signal) => store.history(of, from, signal), rev, [of]);
  return (
    <Loaded query={pages}>
      {({ items, next, oldest }) => {
        if (items.length === 0)
          return (
            <Empty icon={History} title="No history">
              <p>The key never existed, or its history has been compacted.</p>
            </Empty>
          );
        const to = at.number("to") || items[0].revision;
        const from =
          at.number("from") || items.find((item) => item.revision < to)?.revision || to - 1;
        // The oldest version may have been written before the oldest revision that can be read.
        const readable = (revision: number) => Math.max(revision, oldest);
        const radio = (name: string, revision: number, checked: boolean, url: string) => (
          <td class="narrow">
            <input
              type="radio"
              name={name}
              aria-label={`Compare ${name} revision ${revision}`}
              checked={checked}
              onChange={() => go(url)}
            />
          </td>
        );
        return (
          <>
            <div class="versions">
              <Table
                name="Versions"
                columns={["From", "To", "Revision", "Change", ">Version", ">Size", ""]}
              >
                {items.map(({ revision, version, size: bytes }, index) => (
                  <tr key={revision}>
                    {radio("from", revision, revision === from, at.with({ from: revision, to }))}
                    {radio("to", revision, revision === to, at.with({ to: revision }))}
                    <td>
                      {version ? (
                        <a href={link("keys", { key: of, rev: readable(revision) })}>
                          {count(revision)}
                        </a>
                      ) : (
                        count(revision)
                      )}
                    </td>
                    <td>
                      <ChangeBadge version={version} />
                    </td>
                    <td class="number">{version > 0 && count(version)}</td>
                    <td class="number">{version > 0 && size(bytes)}</td>
                    <td>
                      <div class="row end">
                        {version > 0 && (index > 0 || rev > 0) && (
                          <Action opens={<RestoreDialog of={of} rev={readable(revision)} />}>
                            Restore
                          </Action>
                        )}
                      </div>
                    </td>
                  </tr>
                ))}
              </Table>
              {next && (
                <div class="more">
                  <button onClick={pages.more}>Show older versions</button>
                </div>
              )}
              {!next && items.at(-1)!.version !== 1 && (
                <p class="more muted">Older versions have been compacted.</p>
              )}
            </div>
            <Comparison
              of={of}
              from={from < oldest && from < items.at(-1)!.revision ? undefined : from}
              to={to}
              readable={readable}
            />
          </>
        );
      }}
    </Loaded>
  );
}

/** `from` is `undefined` if what came before `to` has been compacted. */
function Comparison({
  of,
  from,
  to,
  readable,
}: {
  of: Bytes;
  from?: number;
  to: number;
  readable: (revision: number) => number;
}) {
  const valueAt = async (revision: number | undefined, signal: AbortSignal) =>
    revision === undefined
      ? null
      : ((await store.get(of, readable(revision), signal))?.value ?? null);
  const query = useOnce(
    (signal) => Promise.all([valueAt(from, signal), valueAt(to, signal)]),
    [of, from, to],
  );
  return (
    <>
      <h3 class="toolbar">
        {from === undefined
          ? `Revision ${count(to)}`
          : `From revision ${count(from)} to ${count(to)}`}
      </h3>
      <Loaded query={query}>{([before, after]) => <Diff {...{ of, before, after }} />}</Loaded>
    </>
  );
}

type Versions = [latest: store.KeyValue | null, old: store.KeyValue | null];

function RestoreDialog({ of, rev }: { of: Bytes; rev: number }) {
  const load = (signal: AbortSignal) =>
    Promise.all([store.get(of, 0, signal), store.get(of, rev, signal)]);
  const run = async ([now, old]: Versions) => {
    if (!(await store.commit([{ key: of, expected: now?.revision ?? 0, value: old!.value }])))
      return CHANGED;
    go(link("keys", { key: of }));
    return "The version is restored.";
  };
  return (
    <Confirm<Versions>
      title={`Restore the value of revision ${count(rev)}?`}
      verb="Restore"
      guard="store"
      wide
      canRun={([, old]) => !!old}
      {...{ load, run }}
    >
      {([now, old]) => (
        <>
          <p>
            This writes a new version of <code class="key">{label(of)}</code>, with these changes to
            its latest value:
          </p>
          <Diff of={of} before={now?.value ?? null} after={old?.value ?? null} />
          {!now && old?.lease && (
            <p>The key had a lease. It comes back without one, and never expires.</p>
          )}
        </>
      )}
    </Confirm>
  );
}

function DeleteDialog({ kv }: { kv: store.KeyValue }) {
  const { key } = kv;
  const run = async (shown: store.KeyValue | null) =>
    (await store.commit([{ key, expected: shown!.revision, value: null }]))
      ? "The key is deleted."
      : CHANGED;
  return (
    <Confirm<store.KeyValue | null>
      title="Delete this key?"
      verb="Delete"
      guard="store"
      initial={kv}
      load={(signal) => store.get(key, 0, signal)}
      run={run}
      canRun={(shown) => !!shown}
    >
      {(shown) => (
        <>
          <p>
            <code class="key">{label(key)}</code>{" "}
            {shown
              ? "can be restored from its history until that is compacted."
              : "is gone already."}
          </p>
          {shown && shown !== kv && <Diff of={key} before={kv.value} after={shown.value} />}
        </>
      )}
    </Confirm>
  );
}
