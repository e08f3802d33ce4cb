// Shows a value, or the difference between two.

import { Download, Eye, EyeOff, ShieldCheck } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { type Bytes, EMPTY, toArray } from "../api/bytes";
import { FORMAT_NAMES, type Format, type Inspected, inspect, render } from "../values/formats";
import { Badge, Choice, Empty, Facts, Loaded, download, fileName } from "./basics";
import { plural, size } from "./format";
import { useOnce } from "./query";

/** How much is shown at first, with highlighting. */
const PREVIEW_CHARS = 64_000;

export function Value(props: {
  of: Bytes;
  value: Bytes;
  format?: string;
  onFormat: (format: Format) => void;
}) {
  const query = useOnce(() => inspect(props.of, props.value), [props.of, props.value]);
  const save = () => download(fileName(props.of), new Blob([toArray(props.value)]));
  return (
    <Loaded query={query}>
      {(value) => {
        const format = value.formats.find((format) => format === props.format) ?? value.formats[0];
        const options = value.formats.map((format): [Format, string] => [
          format,
          FORMAT_NAMES[format],
        ]);
        return (
          <>
            {value.object && <ObjectSummary object={value.object} />}
            {value.encryption && (
              <div class="summary row">
                <ShieldCheck size={18} />
                <span>
                  The API server has encrypted this object with{" "}
                  <code>{value.encryption.provider}</code> and the key{" "}
                  <code>{value.encryption.key}</code>. Read it with <code>kubectl</code>.
                </span>
              </div>
            )}
            <div class="toolbar">
              <Choice name="Format" options={options} value={format} onChange={props.onFormat} />
              <span class="muted grow">
                {!Object.values(FORMAT_NAMES).includes(value.description) && value.description}
              </span>
              <button class="quiet" onClick={save}>
                <Download size={15} />
                Download
              </button>
            </div>
            <Concealed if={value.isSecret}>
              <Rendered value={value} format={format} />
            </Concealed>
          </>
        );
      }}
    </Loaded>
  );
}

function ObjectSummary({
  object: { apiVersion, kind, metadata },
}: {
  object: NonNullable<Inspected["object"]>;
}) {
  const text = (value: unknown) => (typeof value === "string" ? value.slice(0, 300) : undefined);
  const labels =
    typeof metadata?.labels === "object" ? Object.entries(metadata.labels ?? {}).slice(0, 20) : [];
  return (
    <div class="summary">
      <Facts
        facts={{
          Kind: (
            <>
              <b>{text(kind)}</b> <span class="muted">{text(apiVersion)}</span>
            </>
          ),
          Name: text(metadata?.name),
          Namespace: text(metadata?.namespace),
          Created: text(metadata?.creationTimestamp),
        }}
      />
      {labels.length > 0 && (
        <div class="row">
          {labels.map(([name, value]) => (
            <Badge>
              {text(name)}={text(value)}
            </Badge>
          ))}
        </div>
      )}
    </div>
  );
}

/** Keeps a secret out of the page until the user asks for it. */
export function Concealed(props: { if: boolean; children: ComponentChildren }) {
  const [isRevealed, setRevealed] = useState(false);
  if (!props.if || isRevealed) return <>{props.children}</>;
  return (
    <Empty icon={EyeOff} title="This looks like a secret">
      <button type="button" onClick={() => setRevealed(true)}>
        <Eye size={15} />
        Reveal
      </button>
    </Empty>
  );
}

function Rendered({ value, format }: { value: Inspected; format: Format }) {
  const [whole, setWhole] = useState<Inspected>();
  const limit = whole === value ? Infinity : PREVIEW_CHARS;
  const query = useOnce(() => render(value, format, limit + 1), [value, format, limit]);
  return (
    <Loaded query={query}>
      {(text) => (
        <>
          <pre class={`code ${format}`} tabIndex={0} role="group" aria-label="Value">
            {text === "" && <i class="muted">The value is empty.</i>}
            {(format === "json" || format === "yaml") && whole !== value
              ? highlight(text.slice(0, limit), format)
              : text.slice(0, limit)}
          </pre>
          {text.length > limit && (
            <div class="more">
              <button onClick={() => setWhole(value)}>Show all {size(value.value.length)}</button>
            </div>
          )}
        </>
      )}
    </Loaded>
  );
}

/** The groups are a name, a string, and a constant. */
const TOKENS = {
  json: /("(?:[^"\\\n]|\\.)*"(?=:))|("(?:[^"\\\n]|\\.)*"?)|(-?\d[\d.eE+-]*|true|false|null)/g,
  yaml: /(?<=^[ -]{0,80})([^\s-][^\n]{0,200}?)(?=:(?: |$))|(?<=[:-] )(?:(?!(?:-?\d+(?:\.\d+)?|true|false|null)$)((?:(?!: )[^\n])*[^:\n]$)|(-?\d+(?:\.\d+)?|true|false|null)$)/gm,
};

/** The patterns take quadratic time, so longer lines stay plain. */
const MAX_HIGHLIGHTED_CHARS = 300;

function highlight(text: string, format: "json" | "yaml") {
  // Splitting at a pattern yields the text before each match, then the match's groups.
  const classes = [undefined, "name", "string", "constant"];
  const colored = (part: string, at: number) =>
    part && at % 4 ? <span class={classes[at % 4]}>{part}</span> : part;
  return text
    .split(/(?<=\n)/)
    .map((line) =>
      line.length > MAX_HIGHLIGHTED_CHARS ? line : line.split(TOKENS[format]).map(colored),
    );
}

/** How many unchanged lines are shown around a change, and how many lines of one change. */
const CONTEXT_LINES = 3;
const MAX_LINES = 2000;
const DIFF_TIMEOUT_MS = 1000;

/** The lines that differ between two values of a key. `null` is a deleted key. */
export function Diff({
  of,
  before,
  after,
}: {
  of: Bytes;
  before: Bytes | null;
  after: Bytes | null;
}) {
  const query = useOnce(async () => {
    const sides = await Promise.all([before, after].map((value) => inspect(of, value ?? EMPTY)));
    const formats = sides.filter((side) => side.value).map((side) => side.formats);
    const common = formats[0]?.filter((format) => formats.at(-1)!.includes(format)) ?? [];
    const { diffLines } = await import("diff");
    let texts = ["", ""];
    // Values that differ only in their formatting are compared as they are.
    for (const format of [...common.slice(0, 1), "text", "hex"] as Format[]) {
      texts = await Promise.all(sides.map((side) => render(side, format)));
      if (texts[0] !== texts[1]) break;
    }
    // A missing final newline matters only if the other side has one.
    const end = texts.every((text) => !text || text.endsWith("\n")) ? "" : "\n";
    const [old, now] = texts.map((text) => text && text + end);
    const parts = diffLines(old, now, { timeout: DIFF_TIMEOUT_MS }) ?? [
      { value: old, removed: true, added: false },
      { value: now, removed: false, added: true },
    ];
    return { parts, isSecret: sides.some((side) => side.isSecret) };
  }, [of, before, after]);

  if (before === after) return <p class="padded muted">The values are the same.</p>;
  if (!before && !after)
    return (
      <p class="padded muted">
        {after === null
          ? "The key is deleted. Its value was empty."
          : "The key is created, with an empty value."}
      </p>
    );
  return (
    <Loaded query={query}>
      {({ parts, isSecret }) => (
        <Concealed if={isSecret}>
          <pre class="code diff" tabIndex={0} role="group" aria-label="Difference">
            {parts.map(({ value, added, removed }, at) => {
              const Line = added ? "ins" : removed ? "del" : "span";
              const lines = value.replace(/\n$/, "").split("\n");
              const [head, tail] =
                added || removed
                  ? [MAX_LINES, 0]
                  : [at > 0, at < parts.length - 1].map((isNear) => (isNear ? CONTEXT_LINES : 0));
              const show = (lines: string[]) => lines.map((line) => <Line>{line + "\n"}</Line>);
              const skipped = lines.length - head - tail;
              if (skipped <= 1) return show(lines);
              const gap = (
                <i>{plural(skipped, added || removed ? "more line" : "unchanged line")}</i>
              );
              return [show(lines.slice(0, head)), gap, show(lines.slice(head + skipped))];
            })}
          </pre>
        </Concealed>
      )}
    </Loaded>
  );
}
