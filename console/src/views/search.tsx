// Searches keys and values. The server examines a few megabytes per request, and this view
// continues until it has enough matches, reaches the end, or is stopped.

import { Search, SearchX } from "lucide-preact";
import { useLayoutEffect, useState } from "preact/hooks";
import {
  type Bytes,
  EMPTY,
  escape,
  fromText,
  label,
  slice,
  toPlainText,
  toText,
  unescape,
} from "../api/bytes";
import { type Match, type Query, get, search } from "../api/store";
import { Badge, Card, Empty, Failure, Heading, Loading, Note } from "../ui/basics";
import { Progress } from "../ui/dialog";
import { count, size } from "../ui/format";
import { go, link, route } from "../ui/route";
import { inspect, isSecretKey } from "../values/formats";

const PAGE_SIZE = 100;
/** Larger values are not read to find out whether they are secrets, so they get no excerpt. */
const MAX_INSPECTED_BYTES = 100_000;

export function SearchView() {
  const at = route.value;
  const query = {
    text: at.bytes("q"),
    prefix: at.bytes("prefix"),
    inValues: at.bytes("in") !== "keys",
    revision: at.number("rev"),
  };
  const [submits, setSubmits] = useState(0);
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget as HTMLFormElement);
    const escapes = form.has("escapes") ? 1 : 0;
    const q = (escapes ? unescape : fromText)(String(form.get("q")));
    const prefix = unescape(String(form.get("prefix")));
    const url = at.with({ q, prefix, escapes, in: form.has("values") ? undefined : "keys" });
    if (url === at.with({})) setSubmits(submits + 1);
    else go(url);
  };
  const id = at.with({});
  const literal = at.number("escapes") ? undefined : toPlainText(query.text);
  return (
    <>
      <Heading title="Search" />
      {query.revision > 0 && (
        <Note>
          <span>
            Searching revision {count(query.revision)}.{" "}
            <a href={at.with({ rev: 0 })}>Search the latest</a>
          </span>
        </Note>
      )}
      <form class="filters" role="search" onSubmit={submit} key={id}>
        <input
          class="grow"
          name="q"
          required
          ref={focusOnce}
          aria-label="Text to find"
          placeholder="Text to find"
          defaultValue={literal ?? escape(query.text)}
          spellcheck={false}
        />
        <input
          name="prefix"
          aria-label="Under the prefix"
          placeholder="Under any prefix"
          defaultValue={escape(query.prefix)}
          spellcheck={false}
        />
        <label>
          <input type="checkbox" name="values" defaultChecked={query.inValues} /> Also in values
        </label>
        <label>
          <input type="checkbox" name="escapes" defaultChecked={literal === undefined} /> Escapes
        </label>
        <button class="primary">
          <Search size={15} />
          Search
        </button>
      </form>
      {query.text ? (
        <Results key={`${submits}${id}`} query={query} />
      ) : (
        <div class="card">
          <Empty icon={Search} title="Find text in keys and values">
            <p>
              The search runs on the server and ignores case. With Escapes, <code>\xff</code> stands
              for a byte, and <code>\\</code> for a backslash.
            </p>
          </Empty>
        </div>
      )}
    </>
  );
}

function focusOnce(input: HTMLInputElement | null) {
  // The element is not in the document yet.
  if (input) queueMicrotask(() => input.focus());
}

interface Found extends Match {
  /** What stands in place of the excerpt, if that must not be shown. */
  concealment?: string;
}

/** Conceals the excerpt of a value that the key's own page would conceal. */
async function conceal(match: Match, revision: number, signal: AbortSignal): Promise<Found> {
  const { key, excerpt, version } = match;
  if (!excerpt) return match;
  if (version.size > MAX_INSPECTED_BYTES) return { ...match, concealment: "Matches a large value" };

  const kv =
    excerpt.length === version.size
      ? { ...version, value: excerpt }
      : await get(key, revision, signal);
  if (kv?.revision !== version.revision)
    return { ...match, concealment: "Matches an earlier value" };
  const isSecret = isSecretKey(excerpt) || (await inspect(key, kv.value)).isSecret;
  return isSecret ? { ...match, concealment: "Matches a hidden value" } : match;
}

interface State {
  matches: Found[];
  /** Where to continue; `undefined` at the end. */
  next?: Bytes;
  examined: number;
  remaining: number;
  isRunning: boolean;
  error?: Error;
}

function Results({ query }: { query: Query }) {
  const [state, setState] = useState<State>({
    matches: [],
    next: EMPTY,
    examined: 0,
    remaining: 0,
    isRunning: true,
  });
  const [wanted, setWanted] = useState(PAGE_SIZE);
  const { matches, next, examined, remaining, isRunning, error } = state;
  // An ordinary effect would wait for a frame before each step, and would abort a step only a frame
  // after Stop.
  useLayoutEffect(() => {
    if (!isRunning) return;
    const controller = new AbortController();
    const { signal } = controller;
    const found = search(query, next!, wanted - matches.length, signal).then(async (step) => ({
      ...step,
      matches: await Promise.all(
        step.matches.map((match) => conceal(match, query.revision, signal)),
      ),
    }));
    const step = found.then(
      (step): State => ({
        ...step,
        matches: [...matches, ...step.matches],
        examined: examined + step.examined,
        isRunning: step.next !== undefined && matches.length + step.matches.length < wanted,
      }),
      (error): State => ({ ...state, isRunning: false, error }),
    );
    step.then((state) => controller.signal.aborted || setState(state));
    return () => controller.abort();
  }, [state]);

  const toggle = () => {
    setWanted(matches.length + PAGE_SIZE);
    setState({ ...state, isRunning: !isRunning, error: undefined });
  };
  const title = `${count(matches.length)} ${matches.length === 1 ? "match" : "matches"}${next === undefined ? "" : " so far"}`;
  const aside =
    next === undefined ? (
      `Searched all ${count(examined)} keys`
    ) : (
      <>
        <Progress done={examined} total={examined + remaining}>
          {count(examined)} of {count(examined + remaining)} keys
        </Progress>
        <button onClick={toggle}>{isRunning ? "Stop" : "Continue"}</button>
      </>
    );
  return (
    <Card title={title} aside={aside}>
      <ul class="list matches">
        {matches.map(({ key, version, excerpt, concealment }) => (
          <li>
            <a class="key" href={link("keys", { key, rev: query.revision })}>
              {key.length > 200 ? label(key) : marked(key, query.text, escape)}
            </a>
            <span class="muted">{size(version.size)}</span>
            {excerpt &&
              (concealment ? (
                <div>
                  <Badge>{concealment}</Badge>
                </div>
              ) : (
                <code class="muted">{marked(excerpt, query.text, asInValue)}</code>
              ))}
          </li>
        ))}
      </ul>
      {error && <Failure error={error} reload={toggle} />}
      {matches.length === 0 && isRunning && <Loading />}
      {matches.length === 0 && next === undefined && <Empty icon={SearchX} title="Nothing found" />}
    </Card>
  );
}

/** Text as a value's page shows it. An excerpt may begin or end within a character. */
const asInValue = (bytes: Bytes) =>
  bytes.replace(
    /(?:[\n\t -~]|[\xc2-\xf4][\x80-\xbf]+)+|[^]/g,
    (part) => toPlainText(part as Bytes) ?? escape(part as Bytes),
  );

/** Folds the case of letters as the server does, which keeps the length of each. */
const folded = (bytes: Bytes) =>
  bytes.replace(/[A-Z]|[\xc2-\xf4][\x80-\xbf]+/g, (letter) => {
    const lower = fromText(
      toText(letter as Bytes)
        ?.toUpperCase()
        .toLowerCase() ?? "",
    );
    return lower.length === letter.length ? lower : letter;
  });

/** Highlights the first occurrence of the text. */
function marked(bytes: Bytes, text: Bytes, show: (bytes: Bytes) => string) {
  const at = folded(bytes).indexOf(folded(text));
  if (at < 0) return show(bytes);
  const [before, match, after] = [
    slice(bytes, 0, at),
    slice(bytes, at, at + text.length),
    slice(bytes, at + text.length),
  ];
  return (
    <>
      {show(before)}
      <mark>{show(match)}</mark>
      {show(after)}
    </>
  );
}
