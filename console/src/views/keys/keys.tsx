// The keys: the tree on the left, and the selected directory or key on the right.
//
//   #/keys?prefix=app/                a directory, or any other prefix
//   #/keys?key=app/name&as=hex        a key
//   #/keys?key=app/name&tab=history   its versions
//   …&rev=12                          any of them at a past revision

import {
  Activity,
  Download,
  File,
  Folder,
  FolderOpen,
  History,
  Plus,
  RefreshCw,
  Search,
  Trash2,
  Undo2,
  Upload,
} from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { type Bytes, directoryOf, escape, label, slice, unescape } from "../../api/bytes";
import * as store from "../../api/store";
import { Empty, Heading, Loaded, Note, Table } from "../../ui/basics";
import { Action, CHANGED, Confirm, dialog } from "../../ui/dialog";
import { count, plural, size } from "../../ui/format";
import { refresh, useQuery } from "../../ui/query";
import { go, link, route } from "../../ui/route";
import { Editor } from "./editor";
import { KeyPane } from "./key";
import { ExportDialog, ImportDialog } from "./transfer";
import { Tree } from "./tree";
import { UndeleteDialog } from "./undelete";

/** How many parts of a path are links. */
const MAX_CRUMBS = 12;

export function Keys() {
  const at = route.value;
  const [key, prefix, rev] = [at.bytes("key"), at.bytes("prefix"), at.number("rev")];
  const [isTravelling, setTravelling] = useState(false);
  const jump = async (event: SubmitEvent) => {
    event.preventDefault();
    const typed = unescape(
      String(new FormData(event.currentTarget as HTMLFormElement).get("path")),
    );
    const isKey = typed && !typed.endsWith("/") && (await store.get(typed, rev).catch(() => null));
    const directory = `${typed}/` as Bytes;
    const level = !isKey && (await store.list(directory, directory, rev).catch(() => null));
    const isDirectory = typed && !typed.endsWith("/") && level && level.keys > 0;
    go(
      link("keys", isKey ? { key: typed, rev } : { prefix: isDirectory ? directory : typed, rev }),
    );
  };
  return (
    <>
      <Heading title="Keys">
        <form onSubmit={jump}>
          <input
            name="path"
            aria-label="Go to a key or prefix"
            placeholder="Go to a key or prefix"
            spellcheck={false}
            autocapitalize="off"
            autoComplete="off"
          />
        </form>
        {!rev && (
          <button aria-expanded={isTravelling} onClick={() => setTravelling(!isTravelling)}>
            <History size={15} />
            Past revision
          </button>
        )}
        <button aria-label="Refresh" title="Refresh" onClick={refresh}>
          <RefreshCw size={15} />
        </button>
      </Heading>
      {(rev > 0 || isTravelling) && <TimeTravel rev={rev} onClose={() => setTravelling(false)} />}
      <div class="browser">
        <Tree selected={key || prefix} isKey={key !== ""} rev={rev} />
        <section class="card" aria-label={key ? "Key" : "Directory"}>
          {key ? (
            <KeyPane
              key={key}
              of={key}
              rev={rev}
              header={(actions) => (
                <PathHeader path={key} rev={rev}>
                  {actions}
                </PathHeader>
              )}
            />
          ) : (
            <DirectoryPane prefix={prefix} start={at.bytes("start")} rev={rev} />
          )}
        </section>
      </div>
    </>
  );
}

function TimeTravel({ rev, onClose }: { rev: number; onClose: () => void }) {
  const { oldest = 1, latest = rev } = useQuery(store.revisions, []).data ?? {};
  const input = { min: oldest, max: Math.max(latest, rev), value: rev || latest };
  const travel = (event: Event) =>
    go(route.value.with({ rev: (event.currentTarget as HTMLInputElement).value }));
  return (
    <Note tone={rev ? "warn" : "plain"}>
      <label class="row">
        Revision <input type="number" {...input} onChange={travel} />
      </label>
      <input class="grow" type="range" aria-label="Revision slider" {...input} onChange={travel} />
      <span class="muted">
        {count(oldest)} to {count(latest)}
      </span>
      <a href={route.value.with({ rev: 0 })} onClick={onClose}>
        Back to the latest
      </a>
    </Note>
  );
}

function PathHeader({
  path,
  rev,
  children,
}: {
  path: Bytes;
  rev: number;
  children: ComponentChildren;
}) {
  const ends = [...path.slice(0, Math.min(path.length - 1, 1000)).matchAll(/\//g)]
    .slice(0, MAX_CRUMBS)
    .map((found) => found.index + 1);
  return (
    <header>
      <h2 class="path" title={escape(slice(path, 0, 1000))}>
        {path ? (
          <a href={link("keys", { rev })} class="root">
            All keys
          </a>
        ) : (
          <span class="root">All keys</span>
        )}
        {ends.map((end, at) => (
          <a href={link("keys", { prefix: slice(path, 0, end), rev })}>
            {label(slice(path, ends[at - 1] ?? 0, end))}
          </a>
        ))}
        {label(slice(path, ends.at(-1) ?? 0))}
      </h2>
      <div class="row">{children}</div>
    </header>
  );
}

function DirectoryPane({ prefix, start, rev }: { prefix: Bytes; start: Bytes; rev: number }) {
  const query = useQuery((signal) => store.list(prefix, start, rev, signal), [prefix, start, rev]);
  const keys = query.data?.keys ?? 0;
  const shared = directoryOf(prefix).length;
  return (
    <>
      <PathHeader path={prefix} rev={rev}>
        {!rev && (
          <Action icon={Plus} opens={<Editor of={prefix} />}>
            New key
          </Action>
        )}
        {!rev && (
          <Action icon={Upload} opens={<ImportDialog />}>
            Import
          </Action>
        )}
        {!rev && (
          <Action icon={Undo2} opens={<UndeleteDialog prefix={prefix} />}>
            Undelete
          </Action>
        )}
        {!rev && prefix && keys > 0 && (
          <Action icon={Trash2} danger opens={<DeletePrefixDialog prefix={prefix} />}>
            Delete all
          </Action>
        )}
      </PathHeader>
      {keys > 0 && (
        <div class="toolbar">
          <span class="muted grow">{plural(keys, "key")}</span>
          <a class="button quiet" href={link("search", { prefix, rev })}>
            <Search size={15} />
            Search here
          </a>
          <a class="button quiet" href={link("feed", { prefix })}>
            <Activity size={15} />
            Watch
          </a>
          <button
            class="quiet"
            onClick={() => (dialog.value = <ExportDialog prefix={prefix} rev={rev} />)}
          >
            <Download size={15} />
            Export
          </button>
        </div>
      )}
      <Loaded query={query}>
        {({ items, next }) => (
          <>
            {items.length === 0 ? (
              <Empty icon={FolderOpen} title={prefix ? "No keys with this prefix" : "No keys yet"}>
                {!prefix && !rev && (
                  <p>
                    Turn on editing to add one, or run <code>kvctl put greeting hello</code>.
                  </p>
                )}
              </Empty>
            ) : (
              <Table
                name="Keys in the directory"
                columns={["Name", ">Size", ">Version", ">Revision"]}
              >
                {items.map(({ key, keys, version }) => (
                  <tr key={key}>
                    <td>
                      <a
                        class="key entry"
                        href={link("keys", { [version ? "key" : "prefix"]: key, rev })}
                      >
                        {version ? <File size={15} /> : <Folder size={15} class="directory" />}
                        <span>{label(slice(key, shared)) || <i>(the prefix itself)</i>}</span>
                      </a>
                    </td>
                    <td class="number">{version ? size(version.size) : plural(keys, "key")}</td>
                    <td class="number muted">{version && count(version.version)}</td>
                    <td class="number muted">{version && count(version.revision)}</td>
                  </tr>
                ))}
              </Table>
            )}
            {(start || next) && (
              <div class="more row">
                {start && (
                  <a class="button" href={link("keys", { prefix, rev })}>
                    First page
                  </a>
                )}
                {next && (
                  <a class="button" href={link("keys", { prefix, rev, start: next })}>
                    Next page
                  </a>
                )}
              </div>
            )}
          </>
        )}
      </Loaded>
    </>
  );
}

function DeletePrefixDialog({ prefix }: { prefix: Bytes }) {
  const run = async ({ revision }: { revision: number }) => {
    const deleted = await store.deletePrefix(prefix, revision);
    return deleted === undefined ? CHANGED : `Deleted ${plural(deleted, "key")}.`;
  };
  return (
    <Confirm
      title="Delete a prefix"
      load={(signal) => store.count(prefix, signal)}
      verb={({ keys }) => `Delete ${plural(keys, "key")}`}
      guard="store"
      run={run}
      canRun={({ keys }) => keys > 0}
      denied="Counting the keys needs read permission on the whole prefix."
    >
      {({ keys }) => (
        <p>
          This deletes <b>{plural(keys, "key")}</b> with the prefix{" "}
          <code class="key">{label(prefix)}</code>, unless one is written in the meantime. Undelete
          can bring them back until the history is compacted.
        </p>
      )}
    </Confirm>
  );
}
