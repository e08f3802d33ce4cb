// The parts that all views share: headings, cards, and the states of loading, empty and failed.

import { CircleAlert, CloudOff, History, LockKeyhole, type LucideIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";
import { type Bytes, label } from "../api/bytes";
import { ApiError } from "../api/transport";
import { sentence } from "./format";
import { type Query, refresh } from "./query";
import { LOST_QUORUM, REMEDIES } from "./remedies";
import { link } from "./route";

export type Tone = "good" | "warn" | "bad" | "accent" | "plain";

type Children = { children?: ComponentChildren };

/** The heading of a view, with its actions. */
export function Heading({ title, children }: Children & { title: string }) {
  useEffect(() => void (document.title = `${title} · Balsa`), [title]);
  return (
    <div class="heading">
      <h1>{title}</h1>
      <div class="row">{children}</div>
    </div>
  );
}

export function Card({
  title,
  aside,
  children,
}: Children & { title: string; aside?: ComponentChildren }) {
  return (
    <section class="card" aria-label={title}>
      <header>
        <h2>{title}</h2>
        <div class="row muted">{aside}</div>
      </header>
      {children}
    </section>
  );
}

/**
 * A column that begins with `>` has numbers. On a phone, each row wraps and its cells carry their
 * titles, which the style sheet takes from the variables `--title-1`, `--title-2` and so on.
 */
export function Table({ name, columns, children }: Children & { name: string; columns: string[] }) {
  const titles = columns.map((column) => column.replace(">", ""));
  const variables = titles.map((title, at) => [`--title-${at + 1}`, JSON.stringify(title)]);
  return (
    <div class="scroll" tabIndex={0} role="group" aria-label={name}>
      <table style={Object.fromEntries(variables)}>
        <thead>
          <tr>
            {columns.map((column, at) => (
              <th class={column[0] === ">" ? "number" : undefined}>
                {titles[at] || <span class="hidden">Actions</span>}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>{children}</tbody>
      </table>
    </div>
  );
}

export function Badge({ tone = "plain", children }: Children & { tone?: Tone }) {
  return <span class={`badge ${tone}`}>{children}</span>;
}

export function Note({ tone = "warn", children }: Children & { tone?: Tone }) {
  return (
    <div class={`note ${tone}`} role={tone === "bad" ? "alert" : "status"}>
      {children}
    </div>
  );
}

/** Labelled values in a row. Those that are missing are left out. */
export function Facts({ facts }: { facts: Record<string, ComponentChildren> }) {
  return (
    <dl class="facts">
      {Object.entries(facts).map(
        ([name, value]) =>
          value && (
            <div>
              <dt>{name}</dt>
              <dd>{value}</dd>
            </div>
          ),
      )}
    </dl>
  );
}

/** A choice among a few options, all visible. */
export function Choice<T extends string>(props: {
  name: string;
  options: [T, string][];
  value: T;
  onChange: (value: T) => void;
}) {
  return (
    <div class="choice" role="group" aria-label={props.name}>
      {props.options.map(([value, text]) => (
        <button
          type="button"
          aria-pressed={value === props.value}
          onClick={() => props.onChange(value)}
        >
          {text}
        </button>
      ))}
    </div>
  );
}

export function KeyLink({ of, rev, tab }: { of: Bytes; rev?: number; tab?: string }) {
  return (
    <a class="key" href={link("keys", { key: of, rev, tab })}>
      {label(of)}
    </a>
  );
}

/** Shows the parts of a text that are in backticks as code. */
export const withCode = (text: string) =>
  text.split("`").map((part, index) => (index % 2 ? <code>{part}</code> : part));

/** Commands for a terminal. A click selects them. */
export function Command({ children }: { children: string }) {
  return (
    <pre class="code command" tabIndex={0} role="group" aria-label="Command">
      {children}
    </pre>
  );
}

/** The remedy for a problem, which opens in place. `page` is the page of the manual that has it. */
export function Remedy({ page, title = "How to fix this" }: { page: string; title?: string }) {
  return (
    <details class="remedy">
      <summary>{title}</summary>
      <ol>
        {REMEDIES[page]?.map(({ text, command, view }) => (
          <li>
            {withCode(text)} {view && <a href={link(view)}>Open {view}</a>}
            {command && <Command>{command}</Command>}
          </li>
        ))}
      </ol>
      <p>
        The manual has the details in <code>docs/{page}</code>.
      </p>
    </details>
  );
}

export function Empty({
  icon: Icon,
  title,
  children,
}: Children & { icon: LucideIcon; title: string }) {
  return (
    <div class="empty">
      <Icon size={28} strokeWidth={1.5} />
      <strong>{title}</strong>
      {children}
    </div>
  );
}

export function Loading() {
  return (
    <div class="loading" role="status" aria-label="Loading">
      <span />
      <span />
      <span />
    </div>
  );
}

/** An error in place of a view's content. `denied` says which permission is missing. */
export function Failure({
  error,
  denied,
  reload = refresh,
}: {
  error: Error;
  denied?: string;
  reload?: () => void;
}) {
  const retry = (
    <button type="button" onClick={reload}>
      Try again
    </button>
  );
  switch (error instanceof ApiError && error.kind) {
    case "login":
      return <Loading />;
    case "denied":
      return (
        <Empty icon={LockKeyhole} title="No permission">
          <p>{denied ?? "Your roles do not allow reading these keys."}</p>
        </Empty>
      );
    case "proxy-login":
      return (
        <Empty icon={LockKeyhole} title="kvctl cannot log in">
          <p>{withCode(sentence(error.message.replace(/^.*?: /, "")))}</p>
        </Empty>
      );
    case "learner":
      return (
        <Empty icon={CloudOff} title="This member is a learner">
          <p>It cannot show this until it is promoted. Use the console of a voter.</p>
        </Empty>
      );
    case "not-ready":
      return (
        <Empty icon={CloudOff} title="This member is starting">
          <p>{sentence(error.message)}</p>
          <p>It serves no data until it has caught up. This page then loads by itself.</p>
          {error.message.includes("leader") && <Remedy page={LOST_QUORUM} />}
        </Empty>
      );
    case "no-quorum":
      return (
        <Empty icon={CloudOff} title="No quorum">
          <p>
            This needs a majority of the members ({error.message}). It loads when they are back.
          </p>
          <Remedy page={LOST_QUORUM} />
          {retry}
        </Empty>
      );
    case "unreachable":
      return (
        <Empty icon={CloudOff} title="No connection">
          <p>{sentence(error.message)}</p>
          {retry}
        </Empty>
      );
  }
  if (/required revision/.test(error.message)) {
    const why = error.message.includes("compacted") ? "has been compacted" : "does not exist yet";
    return (
      <Empty icon={History} title={`This revision ${why}`}>
        <p>Choose another revision.</p>
      </Empty>
    );
  }
  return (
    <Empty icon={CircleAlert} title="The request failed">
      <p>{sentence(error.message)}</p>
      {retry}
    </Empty>
  );
}

/** Shows a query's data, or its state. */
export function Loaded<T>(props: {
  query: Query<T>;
  denied?: string;
  children: (data: T) => ComponentChildren;
}) {
  const { data, error, reload } = props.query;
  if (error) return <Failure error={error} denied={props.denied} reload={reload} />;
  return data === undefined ? <Loading /> : <>{props.children(data)}</>;
}

export function download(name: string, content: Blob) {
  const href = URL.createObjectURL(content);
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** A name for a file with the content of a key or a prefix. */
export function fileName(key: Bytes): string {
  return (
    key
      .slice(-80)
      .replace(/[^\w.]+/g, "-")
      .replace(/^[-.]+|-$/g, "") || "balsa"
  );
}
