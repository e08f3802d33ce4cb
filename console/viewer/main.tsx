// Plays a recorded run of the simulator, the model checker or a lesson.

import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { describeMessage, explain } from "./explain";
import {
  type Mark,
  type Message,
  type NodeView,
  type Recording,
  Run,
  type Step,
  lastIndex,
} from "./run";

const SOURCE = "https://github.com/balsa-kv/balsa/blob/main/crates/";
/** Messages beyond this many on one link are only counted. */
const MESSAGES_PER_LINK = 2;

const page: { title: string; runs: Recording[] } = JSON.parse(
  document.getElementById("data")!.textContent!,
);
const runs = page.runs.map((recording) => new Run(recording));

function Viewer() {
  const [[chosen, at], setPlace] = useState([0, 0]);
  const [isPlaying, setPlaying] = useState(false);
  const run = runs[chosen];
  const [step, last] = [run.steps[at], run.steps.length - 1];
  const go = (to: number) => setPlace([chosen, Math.max(0, Math.min(last, to))]);
  const seek = (to: number) => (setPlaying(false), go(to));

  useEffect(() => {
    if (at === last) setPlaying(false);
    if (!isPlaying) return;
    const delay = step.us !== null ? 100 : step.what === "chapter" ? 3000 : 1200;
    const timer = setTimeout(() => go(at + 1), delay);
    return () => clearTimeout(timer);
  }, [isPlaying, chosen, at]);

  document.onkeydown = (event) => {
    const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (by && !(event.target instanceof HTMLInputElement)) seek(at + by);
  };

  // A switch stays in the chapter, or goes back to the one in which the runs begin to differ.
  const choose = (other: number) => {
    const { steps, marks } = runs[other];
    const differs = run.steps.findIndex(
      (it, at) => JSON.stringify(it) !== JSON.stringify(steps[at]),
    );
    const place = differs < 0 ? at : Math.min(at, differs);
    setPlace([other, marks.chapter.findLast((start) => start <= place) ?? 0]);
  };
  const jump = (mark: Mark) => {
    const next = run.marks[mark].find((marked) => marked > at);
    return (
      <button disabled={next === undefined} onClick={() => seek(next!)}>
        {mark}
      </button>
    );
  };

  const [nodes, { sentence, section, code }] = [run.nodes(at), explain(run, at)];
  const [chapter] = run.recent("chapter", at, 1);
  const hasClock = step.us !== null;
  return (
    <main>
      <header>
        <h1>{page.title}</h1>
        {runs.length > 1 && (
          <div role="group" aria-label="Rule">
            {runs.map(({ recording }, number) => (
              <button aria-pressed={number === chosen} onClick={() => choose(number)}>
                {recording.label}
              </button>
            ))}
          </div>
        )}
      </header>
      {chapter && <p class="chapter">{chapter.text}</p>}
      <div class="stage">
        <Network nodes={nodes} messages={run.inFlight(at)} at={at} step={step} />
        <Logs nodes={nodes} now={step.us} />
      </div>
      <p class={step.what === "violation" ? "step violation" : "step"} role="status">
        {step.what === "violation" && <strong>Violation. </strong>}
        {sentence}
        <small>
          {section}{" "}
          {code && (
            <a href={SOURCE + code} target="_blank">
              {code}
            </a>
          )}
        </small>
      </p>
      <nav>
        <button aria-label="Back" disabled={at === 0} onClick={() => seek(at - 1)}>
          ←
        </button>
        <button class="play" onClick={() => (at === last && go(0), setPlaying(!isPlaying))}>
          {isPlaying ? "Pause" : "Play"}
        </button>
        <button aria-label="Forward" disabled={at === last} onClick={() => seek(at + 1)}>
          →
        </button>
        <input
          type="range"
          aria-label="Step"
          max={last}
          value={at}
          onInput={(event) => seek(event.currentTarget.valueAsNumber)}
        />
        <span class="position">
          {hasClock && `${(step.us! / 1e6).toFixed(3)} s · `}
          {at + 1} of {last + 1}
        </span>
        <span class="jumps">
          Next: {chapter && jump("chapter")} {jump("election")} {jump("fault")} {jump("violation")}
        </span>
      </nav>
      <div class="lists">
        <section hidden={run.marks.client.length === 0}>
          <h2>Clients</h2>
          {run.recent("client", at, hasClock ? 8 : 4).map((it) => (
            <div>
              {it.what === "response" ? `← ${it.node}` : `→ ${it.node ?? ""}`} {it.text}
            </div>
          ))}
        </section>
        {!chapter && (
          <section>
            <h2>Trace</h2>
            {run.steps.slice(Math.max(0, at - 7), at + 1).map((it) => (
              <div title={it.text}>
                {it.node} {it.what} {it.text}
              </div>
            ))}
          </section>
        )}
        {hasClock && (
          <section>
            <h2>Latest faults</h2>
            {run.recent("fault", at, 8).map((it) => (
              <div title={it.text}>
                {(it.us! / 1e6).toFixed(3)} s {it.node} {it.text}
              </div>
            ))}
          </section>
        )}
      </div>
      {hasClock && run.recording.omitted > 0 && (
        <small>
          The first {run.recording.omitted.toLocaleString("en")} steps are left out. To see them,
          replay with <code>--until SECONDS</code>.
        </small>
      )}
    </main>
  );
}

type Nodes = [string, NodeView][];

/** The nodes on a circle, and the messages between them. */
function Network(props: { nodes: Nodes; messages: Message[]; at: number; step: Step }) {
  const place = new Map(
    props.nodes.map(([name], number) => {
      const angle = (2 * Math.PI * number) / props.nodes.length;
      return [name, [128 * Math.sin(angle), -118 * Math.cos(angle)]];
    }),
  );
  const isDown = props.nodes.some(([name, it]) => name === props.step.node && it.fault === "down");
  const arriving = props.step.what === "receive" && !isDown ? props.step.ended?.[0] : undefined;
  const links = Map.groupBy(props.messages, ({ from, to }) => `${from} ${to}`);
  const link = (messages: Message[]) => {
    const [start, end] = [place.get(messages[0].from), place.get(messages[0].to)];
    if (!start || !end) return null;
    const [dx, dy] = [end[0] - start[0], end[1] - start[1]];
    const length = Math.hypot(dx, dy);
    // The two directions run side by side.
    const point = (along: number, aside = 6) => [
      start[0] + (dx * along - dy * aside) / length,
      start[1] + (dy * along + dx * aside) / length,
    ];
    const more = messages.length - MESSAGES_PER_LINK;
    return (
      <g>
        <path d={`M${point(34)}L${point(length - 38)}`} marker-end="url(#arrow)" />
        {messages.slice(0, MESSAGES_PER_LINK).map((message, number) => {
          const ends = message.ended === props.at;
          const outcome = !ends ? "" : message.id === arriving ? "arrives" : "lost";
          const [x, y] = point(length * (outcome === "arrives" ? 0.62 : 0.5), 24);
          return (
            <text x={x} y={y + 4 + 13 * number} class={`message ${outcome}`}>
              <title>{message.text}</title>
              {describeMessage(message.text).label}
              {number > 0 && more > 0 && ` +${more}`}
            </text>
          );
        })}
      </g>
    );
  };
  return (
    <svg viewBox="-175 -158 350 330" role="img" aria-label="The nodes and their messages">
      <marker id="arrow" viewBox="0 0 8 8" refX="6" refY="4" markerWidth="6" orient="auto">
        <polygon points="0,0 8,4 0,8" />
      </marker>
      {props.nodes.map(([name, { role, fault }]) => (
        <g class={`node ${role} ${fault ?? ""}`} transform={`translate(${place.get(name)})`}>
          <circle r="32" class={name === props.step.node ? "active" : ""} />
          <text class="name">{name}</text>
          <text y="14">{fault === "down" ? fault : role}</text>
          {fault && fault !== "down" && (
            <text y="46" class="fault">
              {fault}
            </text>
          )}
        </g>
      ))}
      {[...links.values()].map(link)}
    </svg>
  );
}

/** The end of each log, aligned by index. */
function Logs({ nodes, now }: { nodes: Nodes; now: number | null }) {
  const end = Math.max(5, ...nodes.map(([, node]) => lastIndex(node)));
  const count = Math.min(end, 12);
  const indexes = Array.from({ length: count }, (_, number) => end - count + 1 + number);
  const cell = (node: NodeView, index: number) => {
    if (index <= node.base) return <div class="entry purged">snap&shy;shot</div>;
    const [term, name] = node.log[index - node.first] ?? [];
    if (term === undefined) return null;
    const stage = index <= node.applied ? "applied" : index <= node.commit ? "committed" : "";
    return (
      <div class={`entry ${stage} ${index > node.synced ? "unsynced" : ""}`}>
        {name && <b>{name}</b>} <span>{name ? `term ${term}` : term}</span>
      </div>
    );
  };
  return (
    <div class="logs">
      <table>
        <tr>
          <th>log index</th>
          {indexes.map((index) => (
            <th>{index}</th>
          ))}
        </tr>
        {nodes.map(([name, node]) => (
          <tr class={node.fault === "down" ? "down" : ""}>
            <th scope="row">
              <b>{name}</b> term {node.term}
              <small>
                {node.vote ? `voted for ${node.vote}` : "no vote"}
                {node.timer_us !== null &&
                  `, timer ${Math.max(0, Math.round((node.timer_us - now!) / 1000))} ms`}
              </small>
              {now !== null && (
                <small>
                  last {lastIndex(node)}, synced {node.synced}
                  <br />
                  committed {node.commit}, applied {node.applied}
                </small>
              )}
            </th>
            {indexes.map((index) => (
              <td>{cell(node, index)}</td>
            ))}
          </tr>
        ))}
      </table>
      <p class="legend">
        <span class="entry unsynced">not synced</span>
        <span class="entry">synced</span>
        <span class="entry committed">committed</span>
        <span class="entry applied">committed and applied</span>
      </p>
    </div>
  );
}

document.title = page.title;
if (matchMedia("(prefers-color-scheme: dark)").matches) {
  document.documentElement.dataset.theme = "dark";
}
render(<Viewer />, document.body);
