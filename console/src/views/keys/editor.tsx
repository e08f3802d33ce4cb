// Edits or creates a key. Saving compares the key's revision, and shows a conflict instead of
// overwriting somebody else's change.

import { useMemo, useState } from "preact/hooks";
import * as bytes from "../../api/bytes";
import { type Bytes, EMPTY } from "../../api/bytes";
import { type KeyValue, commit, get } from "../../api/store";
import { Choice, Note } from "../../ui/basics";
import { Dialog, Field } from "../../ui/dialog";
import { count } from "../../ui/format";
import { useQuery } from "../../ui/query";
import { go, link } from "../../ui/route";
import { Concealed, Diff } from "../../ui/value";
import { attempt, indentJson, inspect } from "../../values/formats";

/** How the text area represents bytes. `encode` returns `undefined` if that would lose some. */
const ENCODINGS = {
  Text: { encode: bytes.toPlainText, decode: bytes.fromText },
  Escaped: {
    encode: (value: Bytes) => bytes.escape(value, { keepLines: true }),
    decode: bytes.unescape,
  },
  Hex: { encode: bytes.toHex, decode: bytes.fromHex },
};

type Encoding = keyof typeof ENCODINGS;

interface Draft {
  encoding: Encoding;
  text: string;
}

/** More than any member accepts. */
const MAX_FILE_BYTES = 16 << 20;

/** Uses the wanted encoding if it fits. */
function draftOf(value: Bytes, wanted: Encoding = "Text"): Draft {
  const text = ENCODINGS[wanted].encode(value);
  return text === undefined ? draftOf(value, "Escaped") : { encoding: wanted, text };
}

const isJson = (text: string) => attempt(() => JSON.parse(text)) !== undefined;

/** Without `base`, it creates a key, and `of` is the beginning of its name. */
export function Editor({ of, base }: { of: Bytes; base?: KeyValue }) {
  const original = useMemo(() => draftOf(base?.value ?? EMPTY), []);
  const [draft, setDraft] = useState(original);
  const [key, setKey] = useState(of);
  const [problem, setProblem] = useState<string>();
  /** What the last attempt found instead of `base`, and what it tried to write. */
  const [conflict, setConflict] = useState<{ key: Bytes; theirs: KeyValue | null; mine: Bytes }>();
  const inspected = useQuery(() => inspect(of, base?.value ?? EMPTY), []).data;
  const found = conflict?.key === key ? conflict : undefined;
  /** The conflict that the user has agreed to overwrite. A second Enter must not do that. */
  const [accepted, setAccepted] = useState<object>();
  const value = () => ENCODINGS[draft.encoding].decode(draft.text);

  const save = async () => {
    const [mine, expected] = [value(), (found ? found.theirs : base)?.revision ?? 0];
    if (!(await commit([{ key, expected, value: mine }]))) {
      return setConflict({ key, theirs: await get(key, 0), mine });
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
          ? "The value has bytes that plain text cannot hold."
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

  const isText = draft.encoding === "Text";
  const hasJson = useMemo(
    () => isText && /^\s*[[{]/.test(draft.text) && isJson(draft.text),
    [draft],
  );
  const options = Object.keys(ENCODINGS).map((name) => [name, name] as [Encoding, string]);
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
        {hasJson && (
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
      {problem && <Note>{problem}</Note>}
      {inspected?.json && isText && !hasJson && <Note>The value was JSON, and now it is not.</Note>}
      {found && (
        <>
          <Note tone="bad">
            <span>
              <b>Not saved.</b>{" "}
              {!found.theirs
                ? "Somebody else has deleted this key."
                : base
                  ? `Somebody else changed this key at revision ${count(found.theirs.revision)}.`
                  : "This key already exists."}{" "}
              Saving anyway makes these changes:
            </span>
          </Note>
          <Diff of={key} before={found.theirs?.value ?? null} after={found.mine} />
          <label>
            <input
              type="checkbox"
              checked={accepted === found}
              onChange={() => setAccepted(accepted === found ? undefined : found)}
            />{" "}
            Overwrite their change
          </label>
        </>
      )}
    </Dialog>
  );
}
