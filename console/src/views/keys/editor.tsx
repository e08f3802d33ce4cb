// Edits or creates a key. Saving compares the key's revision, and shows a conflict instead of
// overwriting somebody else's change.

import { useMemo, useState } from "preact/hooks";
import * as bytes from "../../api/bytes";
import { type Bytes, EMPTY } from "../../api/bytes";
import { type KeyValue, commit, get, timeToLive } from "../../api/store";
import { Choice, Note } from "../../ui/basics";
import { Checkbox, Dialog, Field } from "../../ui/dialog";
import { count } from "../../ui/format";
import { refresh, useOnce } from "../../ui/query";
import { go, link } from "../../ui/route";
import { Concealed, Diff } from "../../ui/value";
import { attempt, indentJson, inspect } from "../../values/formats";

/** How the text area represents bytes. `encode` returns `undefined` if that would lose some. */
const ENCODINGS = {
  Text: { encode: bytes.toPlainText, decode: bytes.fromText },
  // A text area has only `\n`.
  CRLF: {
    encode: (value: Bytes) =>
      /(?<!\r)\n/.test(value)
        ? undefined
        : bytes.toPlainText(value.replaceAll("\r\n", "\n") as Bytes),
    decode: (text: string) => bytes.fromText(text.replaceAll("\n", "\r\n")),
  },
  Escaped: {
    encode: (value: Bytes) => bytes.escape(value, { keepLines: true }),
    decode: bytes.unescape,
  },
  Hex: { encode: bytes.toHex, decode: bytes.fromHex },
};

type Encoding = keyof typeof ENCODINGS;

const HINTS: Partial<Record<Encoding, string>> = {
  CRLF: "Lines end with CRLF, as on Windows, and are saved that way.",
  Escaped: "In this encoding, \\x00 stands for a byte, and \\\\ for one backslash.",
};

/** What an attempt to save has found instead of the version that was edited. */
interface Conflict {
  key: Bytes;
  theirs: KeyValue | null;
  hasLeaseEnded: boolean;
}

interface Draft {
  encoding: Encoding;
  text: string;
}

/** More than any member accepts. */
const MAX_FILE_BYTES = 16 << 20;

/** Uses the wanted encoding if it fits, and otherwise the plainest one that does. */
function draftOf(value: Bytes, wanted: Encoding = "Text"): Draft {
  for (const encoding of [wanted, "Text", "CRLF"] as const) {
    const text = ENCODINGS[encoding].encode(value);
    if (text !== undefined) return { encoding, text };
  }
  return { encoding: "Escaped", text: ENCODINGS.Escaped.encode(value) };
}

function explain({ theirs, hasLeaseEnded }: Conflict, base?: KeyValue): string {
  if (theirs)
    return base
      ? `Somebody else changed this key at revision ${count(theirs.revision)}.`
      : "This key already exists.";
  const cause = hasLeaseEnded
    ? "The key's lease has ended, which deleted the key."
    : "Somebody else has deleted this key.";
  return base?.lease ? `${cause} It would come back without a lease, and never expire.` : cause;
}

const isJson = (text: string) => attempt(() => JSON.parse(text)) !== undefined;

/** Without `base`, it creates a key, and `of` is the beginning of its name. */
export function Editor({ of, base }: { of: Bytes; base?: KeyValue }) {
  const original = useMemo(() => draftOf(base?.value ?? EMPTY), []);
  const [draft, setDraft] = useState(original);
  const [key, setKey] = useState(of);
  const [problem, setProblem] = useState<string>();
  const [conflict, setConflict] = useState<Conflict>();
  const inspected = useOnce(() => inspect(of, base?.value ?? EMPTY), []).data;
  const found = conflict?.key === key ? conflict : undefined;
  /** The conflict that the user has agreed to overwrite. A second Enter must not do that. */
  const [accepted, setAccepted] = useState<object>();
  const value = () => ENCODINGS[draft.encoding].decode(draft.text);

  const save = async () => {
    const [mine, replaced] = [value(), found ? found.theirs : base];
    if (!(await commit([{ key, expected: replaced?.revision ?? 0, value: mine }]))) {
      const theirs = await get(key, 0);
      // An earlier attempt may have succeeded although its response was lost.
      if (theirs?.value !== mine || theirs.lease !== replaced?.lease) {
        const lease = !theirs && base?.lease ? await timeToLive(base.lease, false) : undefined;
        refresh();
        return setConflict({ key, theirs, hasLeaseEnded: !!lease && lease.remaining < 0 });
      }
    }
    go(link("keys", { key }));
    return base ? "The value is saved." : "The key is created.";
  };
  const convert = (encoding: Encoding) => {
    const converted = attempt(() => draftOf(value(), encoding));
    setProblem(
      converted?.encoding === encoding
        ? undefined
        : converted
          ? "The value has bytes or line ends that this encoding cannot hold."
          : "The hex digits are incomplete.",
    );
    if (converted?.encoding === encoding) setDraft(converted);
  };
  const load = async (file?: File) => {
    if (!file) return;
    setProblem(file.size > MAX_FILE_BYTES ? "The file is too large for a value." : undefined);
    if (file.size <= MAX_FILE_BYTES)
      setDraft(draftOf(bytes.fromArray(new Uint8Array(await file.arrayBuffer()))));
  };

  /** It is `undefined` while hex digits are incomplete. */
  const typed = useMemo(() => attempt(value), [draft]);
  const hasJson = useMemo(
    () => /^\s*[[{]/.test(typed ?? "") && isJson(bytes.toText(typed!) ?? ""),
    [typed],
  );
  const isText = draft.encoding === "Text" || draft.encoding === "CRLF";
  const encodings = (Object.keys(ENCODINGS) as Encoding[]).filter(
    (name) => name !== "CRLF" || [original.encoding, draft.encoding].includes(name),
  );
  const options = encodings.map((name): [Encoding, string] => [name, name]);
  return (
    <Dialog
      title={base ? `Edit ${bytes.label(of, 80)}` : "New key"}
      verb="Save"
      danger={!!found}
      wide
      isDirty={draft !== original}
      blocked={!inspected || (found && accepted !== found)}
      run={save}
    >
      {!base && (
        <Field
          label="Key"
          initial={bytes.escape(of)}
          hint="Write a byte as \x00, and a backslash as \\."
          onInput={(text) => setKey(bytes.unescape(text))}
        />
      )}
      {inspected?.object && (
        <Note>
          Editing a Kubernetes object here bypasses the API server's validation. Prefer kubectl.
        </Note>
      )}
      <div class="row">
        <Choice name="Encoding" options={options} value={draft.encoding} onChange={convert} />
        <span class="grow" />
        {hasJson && isText && (
          <button
            type="button"
            class="quiet"
            onClick={() => setDraft({ ...draft, text: indentJson(draft.text) })}
          >
            Format JSON
          </button>
        )}
        <label class="button quiet">
          Load a file
          <input
            class="hidden"
            type="file"
            onClick={(event) => (event.currentTarget.value = "")}
            onChange={(event) => load(event.currentTarget.files?.[0])}
          />
        </label>
      </div>
      {inspected && (
        <Concealed if={inspected.isSecret && !!base}>
          <textarea
            aria-label="Value"
            rows={found ? 6 : 14}
            value={draft.text}
            spellcheck={false}
            autocapitalize="off"
            onInput={(event) => setDraft({ ...draft, text: event.currentTarget.value })}
          />
        </Concealed>
      )}
      {HINTS[draft.encoding] && <p class="muted">{HINTS[draft.encoding]}</p>}
      {problem && <Note>{problem}</Note>}
      {inspected?.json && !base?.value.startsWith("k8s\0") && !hasJson && (
        <Note>The value was JSON, and now it is not.</Note>
      )}
      {found && (
        <>
          <Note tone="bad">
            <span>
              <b>Not saved.</b> {explain(found, base)} Saving anyway makes these changes:
            </span>
          </Note>
          {typed !== undefined && (
            <Diff of={key} before={found.theirs?.value ?? null} after={typed} />
          )}
          <Checkbox
            checked={accepted === found}
            onChange={(checked) => setAccepted(checked ? found : undefined)}
          >
            {found.theirs ? "Overwrite their change" : "Create the key again"}
          </Checkbox>
        </>
      )}
    </Dialog>
  );
}
