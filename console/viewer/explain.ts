// One sentence for each step, with its source in the paper and in the code.

import { type NodeView, type Run, lastIndex, matched } from "./run";

export interface Explanation {
  sentence: string;
  /** A section of the Raft paper, or of the thesis. */
  section?: string;
  /** A path in the repository. */
  code?: string;
}

const ELECTION = { section: "paper §5.2", code: "crates/raft-core/src/election/mod.rs" };
const PRE_VOTE = { ...ELECTION, section: "thesis §9.6" };
const RECEIVE = { section: "paper §5.3", code: "crates/raft-core/src/replication/receive.rs" };
const REPLICATE = { section: "paper §5.3", code: "crates/raft-core/src/replication/mod.rs" };
const COMMIT = { section: "paper §5.3, §5.4.2", code: "crates/raft-core/src/commit.rs" };
const SNAPSHOT = { section: "paper §7", code: "crates/raft-core/src/snapshot.rs" };
const READ = { section: "thesis §6.4", code: "crates/raft-core/src/reads.rs" };
const TERMS = { section: "paper §5.1", code: "crates/raft-core/src/raft.rs" };
const DISK = { section: "paper, figure 2", code: "crates/raft-core/src/log/write.rs" };
const CLIENT = { section: "paper §8", code: "crates/raft-driver/src/raft_worker/mod.rs" };
const MEMBERS = { section: "paper §6", code: "crates/raft-core/src/reconfiguration.rs" };
const SIMULATED_FAULT = { section: "paper §2", code: "tests/sim/src/faults/mod.rs" };
const LESSON_FAULT = { ...SIMULATED_FAULT, code: "tests/sim/src/course/cluster.rs" };

type Source = Omit<Explanation, "sentence">;

/** For each message: its pattern, its label in the diagram, what it says, and its source. */
const MESSAGES: [RegExp, string, (parts: string[]) => string, Source][] = [
  [/ PreVote /, "pre-vote?", () => "a question whether it would get a vote", PRE_VOTE],
  [/ PreVoteReply .*false/, "would not", () => "a no to the pre-vote", PRE_VOTE],
  [/ PreVoteReply/, "would vote", () => "a yes to the pre-vote", PRE_VOTE],
  [
    /term (\d+) Vote last=(\d+)@(\d+)/,
    "vote?",
    ([term, index, last]) =>
      `a request for a vote in term ${term}, for a log that ` +
      (index === "0" ? "is empty" : `ends at index ${index} in term ${last}`),
    ELECTION,
  ],
  [/ VoteReply .*false/, "refused", () => "a no to the request for a vote", ELECTION],
  [/term (\d+) VoteReply/, "vote", ([term]) => `a vote for term ${term}`, ELECTION],
  [
    / Append .*commit=(\d+) \[\]/,
    "commit",
    ([commit]) => `an append without entries, which says that the log is committed up to ${commit}`,
    COMMIT,
  ],
  [
    / Append prev=(\d+)@(\d+)/,
    "append",
    ([index, term]) =>
      index === "0"
        ? "the first entries of the log"
        : `entries to append, provided that entry ${index} of the receiver has term ${term}`,
    RECEIVE,
  ],
  [
    / AppendAccepted matched=(\d+)/,
    "stored",
    ([index]) => `a confirmation that its log equals the leader's up to index ${index}`,
    COMMIT,
  ],
  [
    / AppendRejected prev=(\d+)/,
    "mismatch",
    ([index]) => `a rejection, since the logs do not match at index ${index}`,
    REPLICATE,
  ],
  [/ P[io]ng /, "ping", () => "a test of the path that the entries take", REPLICATE],
  [/ HeartbeatAck/, "alive", () => "a response to the heartbeat", REPLICATE],
  [/term (\d+) Heartbeat/, "heartbeat", ([term]) => `a heartbeat of term ${term}`, ELECTION],
  [
    /term (\d+) HigherTerm/,
    "newer term",
    ([term]) => `the news that term ${term} has begun`,
    TERMS,
  ],
  [/ ReadIndexReply/, "read at", () => "a response on how far to apply before its read", READ],
  [/ ReadIndex/, "read?", () => "a question how far the log is committed, for a read", READ],
  [/ TimeoutNow/, "take over", () => "the order to campaign at once", { section: "thesis §3.10" }],
  [/^Forward/, "forward", () => "a forwarded write, or the response to one", CLIENT],
  [/has snapshot|SnapshotProgress/, "received", () => "a receipt for a snapshot", SNAPSHOT],
  [
    / Snapshot(Ack|Accepted|Installed)/,
    "installed",
    () => "word that it has installed the snapshot",
    SNAPSHOT,
  ],
  [/snapshot/i, "snapshot", () => "a snapshot of the state", SNAPSHOT],
];

export function describeMessage(text: string) {
  for (const [pattern, label, say, source] of MESSAGES) {
    const match = pattern.exec(text);
    if (match) return { label, content: say(match.slice(1)), source };
  }
  return { label: "message", content: "a message", source: {} };
}

export function explain(run: Run, at: number): Explanation {
  const { node, what, text, us } = run.steps[at];
  const fault = us === null ? LESSON_FAULT : SIMULATED_FAULT;
  const [, peer, message] = /^(?:from|to) (\w+): (.*)/s.exec(text) ?? [];
  const { content, source } = describeMessage(message ?? "");
  const sentences: Record<string, [string, Source?]> = {
    send: [`${node} sends ${peer} ${content}.`, source],
    receive: [`${node} receives from ${peer} ${content}.`, source],
    lost: [`The network loses what ${node} has sent ${text}.`, fault],
    timeout: [`${node} has not heard from a leader in time, and tries to become one.`, ELECTION],
    heartbeat: [`${node} sends heartbeats, so that nobody starts an election.`, ELECTION],
    role: [`${node} is now ${text}.`, ELECTION],
    request: [`A client sends ${node} a request: ${text}.`, CLIENT],
    response: [`${node} responds to its client: ${text}.`, CLIENT],
    operator: [`An operator's request: ${text}.`, MEMBERS],
    synced: [`The disk of ${node} has synced a write, which now survives a crash.`, DISK],
    held: [
      `The disk of ${node} stops syncing. A crash will erase what it writes from now on.`,
      DISK,
    ],
    released: [`The disk of ${node} syncs all that was waiting, and is fast again.`, DISK],
    apply: [`${node} applies the committed entries ${text} to its state.`, COMMIT],
    resumed: [`${node} continues after a pause.`, fault],
    hash: [`${node} hashes its state, to compare it with the other replicas.`],
    snapshot: [`${node} has written a snapshot of its state.`, SNAPSHOT],
    install: [`${node} replaces its state by the leader's snapshot.`, SNAPSHOT],
    purge: [`${node} deletes its log ${text}, which a snapshot covers.`, SNAPSHOT],
    crash: [`${node} crashes, and keeps only what is on its disk.`, DISK],
    boot: [`${node} starts with the term, the vote and the log on its disk.`, DISK],
    gone: [`${node} learns that a peer's process has exited.`, { code: ELECTION.code }],
    broken: [`${node} learns that its ${text} is broken.`, REPLICATE],
    fault: [`Fault: ${text}.`, fault],
    triggered: [`Fault at ${node}: ${text}.`, fault],
    "disk-lost": [`The disk of ${node} is of no use any more: ${text}.`, fault],
    healed: [text ? `The network has ${text}.` : "All nodes can reach each other again.", fault],
    work: [`${node} handles what it has received from its peers, clients or disk.`, CLIENT],
    chapter: [text],
    step: [text],
    start: [
      "Click a node, and choose what happens to it. Timers fire only when you say so, and disks sync at once unless you hold them.",
    ],
    omitted: ["The steps before this one are not shown."],
    impossible: [`Nothing happens: ${text}.`],
    violation: [text, { section: "paper, figure 3 and §8" }],
  };
  if (run.actor(at)?.fault === "down") {
    sentences.receive = [`${node} is down, so a message from ${peer} is lost.`, fault];
    sentences.response = [`${node} is down, so a client's request ends: ${text}.`, fault];
  }
  const [sentence, where] = sentences[what] ?? [`${node ?? "The cluster"}, ${what}: ${text}.`];
  return { sentence: `${sentence} ${consequences(run, at)}`, ...where };
}

/** What a step has changed on its node, as further sentences. */
function consequences(run: Run, at: number): string {
  const [step, before, after] = [run.steps[at], run.actor(at, at - 1), run.actor(at)];
  if (!before || !after) return "";
  if (step.what === "crash") {
    if (before.vote && before.vote !== after.vote) return `It forgets its vote for ${before.vote}.`;
    return lastIndex(after) < lastIndex(before) ? "It loses its unsynced entries." : "";
  }
  if (step.what === "timeout" && !step.sent && before.held_syncs)
    return "First it waits for its disk.";
  const said = [];
  if (step.what !== "role" && (after.role !== before.role || after.term !== before.term)) {
    said.push(`It is now a ${after.role} in term ${after.term}.`);
  }
  if (after.vote && (after.vote !== before.vote || after.term !== before.term)) {
    said.push(`It votes for ${after.vote === step.node ? "itself" : after.vote}.`);
  }
  if (after.held_syncs! > before.held_syncs!) said.push("What it has written is not synced yet.");
  const [, term, index, last] = /term (\d+) Vote last=(\d+)@(\d+)/.exec(step.text) ?? [];
  if (term && step.sent?.some(([, , , reply]) => /VoteReply granted=false/.test(reply))) {
    const [ownIndex, ownTerm] = [lastIndex(before), before.log.at(-1)?.[0] ?? 0];
    if (+term > after.term)
      said.push(
        "It rejects the request and keeps its term: it stands by the current leader (thesis §4.2.3).",
      );
    else if (+term === before.term && before.vote)
      said.push("It rejects the request: it has voted in this term.");
    else if ((ownTerm - +last || ownIndex - +index) > 0)
      said.push("It rejects the request: its own log is ahead.");
  }
  const termAt = (view: NodeView, at: number) => view.log[at - view.first]?.[0];
  const replaced = before.log.findIndex(
    ([was], at) => (termAt(after, before.first + at) ?? was) !== was,
  );
  if (replaced >= 0) said.push(`It replaces its entries from index ${before.first + replaced} on.`);
  if (step.what === "work") {
    if (lastIndex(after) > lastIndex(before))
      said.push(`It appends entries up to index ${lastIndex(after)}.`);
    if (after.synced > before.synced) said.push(`Its log is synced up to index ${after.synced}.`);
    if (after.applied > before.applied) said.push(`It has applied up to index ${after.applied}.`);
  }
  const stored = termAt(after, matched(step));
  // In a run with a clock, a node handles a message in a later step.
  const isHandled = step.what === "receive" && step.us === null;
  if (after.commit > before.commit) {
    said.push(`It considers the log committed up to index ${after.commit}.`);
  } else if (
    isHandled &&
    after.role === "leader" &&
    matched(step) > after.commit &&
    stored < after.term &&
    run.isOnMajority(at, matched(step))
  ) {
    said.push(
      `A majority has that entry, but it is from term ${stored}, so it is not committed yet.`,
    );
  }
  return said.join(" ");
}
