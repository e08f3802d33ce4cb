// Brings the deleted keys of a prefix back from the history.

import { useState } from "preact/hooks";
import { type Bytes, label } from "../../api/bytes";
import { revisions, watch } from "../../api/store";
import { type Planned, applyImport, lastDeletions, planUndelete } from "../../api/transfer";
import { Loaded, Note } from "../../ui/basics";
import { Dialog } from "../../ui/dialog";
import { count, plural } from "../../ui/format";
import { refresh, useOnce } from "../../ui/query";
import { PlanPreview, describeSkipped, useProgress } from "./transfer";

/** How many of the latest deletions are offered. */
const MAX_DELETIONS = 200;

interface Deletion {
  revision: number;
  keys: number;
  first: Bytes;
}

/** The deletions under a prefix that the history still has, the latest first. */
async function findDeletions(prefix: Bytes, signal: AbortSignal): Promise<Deletion[]> {
  const { oldest } = await revisions(signal);
  const deletions: Deletion[] = [];
  for await (const update of watch(
    { prefix, after: oldest, onlyDeletions: true, lingerMs: 0 },
    signal,
  )) {
    if (update.isLost) return findDeletions(prefix, signal);
    for (const { revision, key } of update.events) {
      if (deletions.at(-1)?.revision !== revision)
        deletions.push({ revision, keys: 0, first: key });
      deletions.at(-1)!.keys++;
    }
    deletions.splice(0, deletions.length - MAX_DELETIONS);
  }
  return deletions.reverse();
}

export function UndeleteDialog({ prefix }: { prefix: Bytes }) {
  const deletions = useOnce((signal) => findDeletions(prefix, signal), []);
  const [chosen, setChosen] = useState<number>();
  const revision = chosen ?? deletions.data?.[0]?.revision;
  const [previewed, setPreviewed] = useState<{
    revision: number;
    deleted: Map<Bytes, number>;
    plan: Planned[];
    ended: number;
  }>();
  const preview = previewed?.revision === revision ? previewed : undefined;
  const progress = useProgress();

  const prepare = async (signal: AbortSignal) => {
    const deleted = await lastDeletions(prefix, revision! - 1, signal);
    setPreviewed({
      revision: revision!,
      deleted,
      ...(await planUndelete(deleted, progress.report, signal)),
    });
  };
  const apply = async (signal: AbortSignal) => {
    const { plan, deleted } = preview!;
    try {
      // The store's guard cannot tell that a key was created and deleted again after the preview.
      const now = await lastDeletions(prefix, revision! - 1, signal);
      const isCurrent = ({ key }: Planned) => now.get(key) === deleted.get(key);
      const skipped = [
        ...plan.filter((entry) => !isCurrent(entry)),
        ...(await applyImport(plan.filter(isCurrent), progress.report, signal)),
      ];
      const done = `Brought back ${plural(plan.length - skipped.length, "key")}.`;
      return skipped.length ? `${done} ${describeSkipped(skipped)}` : done;
    } finally {
      setPreviewed(undefined);
      refresh();
    }
  };
  const run = (_: unknown, signal: AbortSignal) =>
    (preview ? apply(signal) : prepare(signal)).finally(progress.clear);

  return (
    <Dialog
      title={prefix ? `Undelete keys under ${label(prefix, 60)}` : "Undelete keys"}
      verb={preview ? `Bring back ${plural(preview.plan.length, "key")}` : "Preview"}
      wide
      blocked={!revision || preview?.plan.length === 0}
      run={run}
    >
      <Loaded
        query={deletions}
        denied="Finding deletions needs read permission on the whole prefix."
      >
        {(deletions) =>
          deletions.length === 0 ? (
            <p>
              The history has no deletion of these keys. If it has been compacted since,{" "}
              <code>kvctl undelete --from</code> reads a backup.
            </p>
          ) : (
            <label class="field">
              Undo this deletion, and all later ones
              <select onChange={(event) => setChosen(Number(event.currentTarget.value))}>
                {deletions.map(({ revision, keys, first }) => (
                  <option value={revision}>
                    Revision {count(revision)}: {label(first, 80)}
                    {keys > 1 && ` and ${count(keys - 1)} more`}
                  </option>
                ))}
              </select>
              <small>Each key gets its last value. Keys that exist are never overwritten.</small>
            </label>
          )
        }
      </Loaded>
      {preview && <PlanPreview plan={preview.plan} />}
      {!!preview?.ended && (
        <Note>Left out, because their lease has ended: {plural(preview.ended, "key")}.</Note>
      )}
      {preview?.plan.some(({ key }) => key.startsWith("/registry/")) && (
        <Note>
          <span>
            Kubernetes may delete its objects again if they come back this way. Use{" "}
            <code>kvctl undelete</code> for them.
          </span>
        </Note>
      )}
      {progress.bar}
    </Dialog>
  );
}
