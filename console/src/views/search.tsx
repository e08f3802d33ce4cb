// Searches keys and values. The server examines a few megabytes per request, and this view
// continues until it has enough matches, reaches the end, or is stopped.

import { Search, SearchX } from "lucide-preact";
import { useEffect, useState } from "preact/hooks";
import { type Bytes, EMPTY, escape, label, slice, unescape } from "../api/bytes";
import { type Match, type Query, search } from "../api/store";
import { Badge, Card, Empty, Failure, Heading, Loading, Note } from "../ui/basics";
import { Progress } from "../ui/dialog";
import { count, size } from "../ui/format";
import { go, link, route } from "../ui/route";
import { isSecretKey } from "../values/formats";

const PAGE_SIZE = 100;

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
    const [q, prefix] = ["q", "prefix"].map((name) => unescape(String(form.get(name))));
    const url = at.with({ q, prefix, in: form.has("values") ? undefined : "keys" });
    if (url === at.with({})) setSubmits(submits + 1);
    else go(url);
  };
  const id = at.with({});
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
          defaultValue={escape(query.text)}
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
              The search runs on the server and ignores case. Write a byte as <code>\xff</code>.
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

interface State {
  matches: Match[];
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
  useEffect(() => {
    if (!isRunning) return;
    const controller = new AbortController();
    const step = search(query, next!, wanted - matches.length, controller.signal).then(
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
        {matches.map(({ key, version, excerpt }) => (
          <li>
            <a class="key" href={link("keys", { key, rev: query.revision })}>
              {key.length > 200 ? label(key) : marked(key, query.text)}
            </a>
            <span class="muted">{size(version.size)}</span>
            {excerpt &&
              (isSecretKey(key) || isSecretKey(excerpt) ? (
                <div>
                  <Badge>Matches a hidden value</Badge>
                </div>
              ) : (
                <code class="muted">{marked(excerpt, query.text)}</code>
              ))}
          </li>
        ))}
      </ul>
      {error && <Failure error={error} />}
      {matches.length === 0 && isRunning && <Loading />}
      {matches.length === 0 && next === undefined && <Empty icon={SearchX} title="Nothing found" />}
    </Card>
  );
}

/** Highlights the first occurrence of the text. */
function marked(bytes: Bytes, text: Bytes) {
  const lower = (bytes: Bytes) => bytes.replace(/[A-Z]+/g, (letters) => letters.toLowerCase());
  const at = lower(bytes).indexOf(lower(text));
  if (at < 0) return escape(bytes);
  const [before, match, after] = [
    slice(bytes, 0, at),
    slice(bytes, at, at + text.length),
    slice(bytes, at + text.length),
  ];
  return (
    <>
      {escape(before)}
      <mark>{escape(match)}</mark>
      {escape(after)}
    </>
  );
}
