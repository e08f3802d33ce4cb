// The dialogs that export and import a prefix, each with a preview.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { type Bytes, concat, escape, label, slice, unescape } from "../../api/bytes";
import { getPage } from "../../api/store";
import {
  type Planned,
  applyImport,
  exportPrefix,
  parseExport,
  planImport,
} from "../../api/transfer";
import { Badge, Loaded, Note, download, fileName } from "../../ui/basics";
import { Checkbox, Dialog, Field, Progress } from "../../ui/dialog";
import { count, plural, size } from "../../ui/format";
import { refresh, useOnce } from "../../ui/query";

const PREVIEW_KEYS = 5;
const PLAN_KEYS = 100;
const TONES = { new: "good", changed: "warn", unchanged: "plain" } as const;

/** The keys that are about to be written. It takes the focus, so that a second Enter writes nothing. */
export function PlanPreview({ plan }: { plan: Planned[] }) {
  const list = useRef<HTMLUListElement>(null);
  useLayoutEffect(() => list.current!.focus(), []);
  return (
    <ul ref={list} class="list preview" tabIndex={0} aria-label="Keys to write">
      {plan.slice(0, PLAN_KEYS).map(({ key, effect }) => (
        <li>
          <code class="key">{label(key)}</code>
          <Badge tone={TONES[effect]}>{effect}</Badge>
        </li>
      ))}
      {plan.length > PLAN_KEYS && <li class="muted">and {count(plan.length - PLAN_KEYS)} more</li>}
      {plan.length === 0 && <li class="muted">There is nothing to write.</li>}
    </ul>
  );
}

/** Says which keys were not written, since they had changed after the preview. */
export function describeSkipped(skipped: { key: Bytes }[]): string {
  const examples = skipped.slice(0, PREVIEW_KEYS).map(({ key }) => label(key, 60));
  return `Skipped ${count(skipped.length)} that somebody else changed after the preview: ${examples.join(", ")}`;
}

export function useProgress() {
  const [state, setState] = useState<{ done: number; total: number }>();
  const bar = state && (
    <Progress {...state}>
      {count(state.done)} of {plural(state.total, "key")}
    </Progress>
  );
  return {
    bar,
    report: (done: number, total: number) => setState({ done, total }),
    clear: () => setState(undefined),
  };
}

export function ExportDialog({ prefix, rev }: { prefix: Bytes; rev: number }) {
  const query = useOnce(
    (signal) => getPage({ prefix, limit: PREVIEW_KEYS, revision: rev }, signal),
    [],
  );
  const progress = useProgress();
  const run = async (_: unknown, signal: AbortSignal) => {
    const file = await exportPrefix(prefix, rev, progress.report, signal);
    download(`${fileName(prefix)}.json`, file);
    return `Exported ${size(file.size)}.`;
  };
  return (
    <Dialog
      title={prefix ? `Export ${label(prefix, 60)}` : "Export all keys"}
      verb="Export"
      blocked={!query.data}
      run={run}
    >
      <Loaded query={query} denied="Exporting needs read permission on the whole prefix.">
        {({ kvs, count: keys }) => (
          <>
            <p>
              <b>{plural(keys, "key")}</b> with their values, from one revision, as JSON. The file
              includes secrets, but no leases and no history.
            </p>
            <ul class="list preview">
              {kvs.map((kv) => (
                <li>
                  <code class="key">{label(kv.key)}</code>
                  <span class="muted">{size(kv.size)}</span>
                </li>
              ))}
              {keys > kvs.length && <li class="muted">and {count(keys - kvs.length)} more</li>}
            </ul>
          </>
        )}
      </Loaded>
      {progress.bar}
    </Dialog>
  );
}

export function ImportDialog() {
  const [file, setFile] = useState<File>();
  const [target, setTarget] = useState<Bytes>();
  // A preview counts only for the file and the prefix that it was made for.
  const [previewed, setPreviewed] = useState<{ file?: File; target?: Bytes; plan: Planned[] }>();
  const plan =
    previewed?.file === file && previewed?.target === target ? previewed?.plan : undefined;
  const [overwrites, setOverwrites] = useState(false);
  const [outcome, setOutcome] = useState<string>();
  const progress = useProgress();
  const parsed = useOnce(async () => (file ? parseExport(await file.arrayBuffer()) : null), [file]);
  const having = (effect: Planned["effect"]) =>
    plan?.filter((entry) => entry.effect === effect) ?? [];
  const changes = [...(overwrites ? having("changed") : []), ...having("new")];

  const preview = async (signal: AbortSignal) => {
    const { prefix, entries } = parsed.data!;
    const moved = entries.map(({ key, value }) => ({
      key: concat(target ?? prefix, slice(key, prefix.length)),
      value,
    }));
    setPreviewed({ file, target, plan: await planImport(moved, progress.report, signal) });
  };
  const apply = async (signal: AbortSignal) => {
    try {
      const skipped = await applyImport(changes, progress.report, signal);
      const done = `Imported ${plural(changes.length - skipped.length, "key")}.`;
      if (skipped.length === 0) return done;
      setOutcome(`${done} ${describeSkipped(skipped)}`);
    } finally {
      setPreviewed(undefined);
      refresh();
    }
  };
  const run = (_: unknown, signal: AbortSignal) => {
    setOutcome(undefined);
    return (plan ? apply(signal) : preview(signal)).finally(progress.clear);
  };
  const choose = (event: Event) => {
    setFile((event.currentTarget as HTMLInputElement).files?.[0]);
    setTarget(undefined);
    setOverwrites(false);
  };
  // Otherwise the browser reports no change if the user corrects the file and chooses it again.
  const forget = (event: Event) => {
    (event.currentTarget as HTMLInputElement).value = "";
    choose(event);
  };
  return (
    <Dialog
      title="Import keys"
      verb={plan ? `Import ${plural(changes.length, "key")}` : "Preview"}
      wide
      blocked={!parsed.data?.entries.length || (plan && changes.length === 0)}
      run={run}
    >
      <label class="field">
        An export, or the output of etcdctl get -w json
        <input type="file" accept=".json,application/json" onClick={forget} onChange={choose} />
      </label>
      {parsed.error && <Note tone="bad">{parsed.error.message}</Note>}
      {parsed.data && (
        <Field
          label="Into the prefix"
          initial={escape(parsed.data.prefix)}
          optional
          onInput={(text) => setTarget(unescape(text))}
          hint={`The file has ${plural(parsed.data.entries.length, "key")}. Change the prefix to copy them elsewhere.`}
        />
      )}
      {parsed.data?.entries.every((entry) => !entry.value) && (
        <Note>
          {parsed.data.entries.length
            ? "The file has no values. Was it made with --keys-only?"
            : "The file has no keys."}
        </Note>
      )}
      {parsed.data?.isCut && (
        <Note>The file has only a part of the keys, because --limit has cut it.</Note>
      )}
      {parsed.data?.prefix.endsWith("/") && target && !target.endsWith("/") && (
        <Note>This prefix does not end with a slash, so it is joined directly to each name.</Note>
      )}
      {plan && (
        <>
          <div class="row">
            {(["new", "changed", "unchanged"] as const).map((effect) => (
              <Badge tone={TONES[effect]}>
                {count(having(effect).length)} {effect}
              </Badge>
            ))}
            <span class="grow" />
            <Checkbox checked={overwrites} onChange={setOverwrites}>
              Overwrite existing keys
            </Checkbox>
          </div>
          <PlanPreview plan={changes} />
        </>
      )}
      {outcome && <Note>{outcome}</Note>}
      {progress.bar}
    </Dialog>
  );
}
