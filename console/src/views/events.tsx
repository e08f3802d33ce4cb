// The overview's lists of what has happened: the cluster's events, and slow requests.

import { Inbox } from "lucide-preact";
import { useState } from "preact/hooks";
import { int } from "../api/cluster";
import { type ClusterEvent, type SlowRequest, nameOfId, secondsSince } from "../api/timeline";
import { Badge, Card, Empty, Table, type Tone } from "../ui/basics";
import { clock, count, duration, latency, size } from "../ui/format";

/** How many entries a list shows until the user asks for all. */
const ROWS = 8;

export function Events({ events = [] }: { events?: ClusterEvent[] }) {
  const { shown, toggle } = useFirstRows(events.toReversed());
  return (
    <Card title="Events" aside={toggle}>
      {shown.length === 0 ? (
        <Empty icon={Inbox} title="No events" />
      ) : (
        <ol class="events">
          {shown.map((event) => {
            const [topic, tone, text] = describe(event);
            return (
              <li>
                <Time ms={int(event.time_ms)} />
                <Badge tone={tone}>{topic}</Badge>
                <span>{text}</span>
              </li>
            );
          })}
        </ol>
      )}
    </Card>
  );
}

export function SlowRequests({ requests = [] }: { requests?: SlowRequest[] }) {
  const { shown, toggle } = useFirstRows(
    requests.toSorted((a, b) => int(b.took_us) - int(a.took_us)),
  );
  const columns = ["Time", ">Took", "Method", "Key", "User", "Client", "Member", ">Response"];
  return (
    <Card title="Slowest requests" aside={toggle}>
      {shown.length === 0 ? (
        <Empty icon={Inbox} title="No slow requests" />
      ) : (
        <Table name="Slow requests" columns={columns}>
          {shown.map((request) => (
            <tr>
              <td>
                <Time ms={int(request.time_ms)} />
              </td>
              <td class="number">{latency(int(request.took_us))}</td>
              <td>{request.method.split("/").pop()}</td>
              <td>
                <span class="key">
                  {request.key}
                  {request.range_end && ` to ${request.range_end}`}
                </span>
              </td>
              <td>{request.user ?? <span class="muted">–</span>}</td>
              <td>
                <code>{request.address}</code>
              </td>
              <td>{nameOfId(request.member)}</td>
              <td class="number">{size(int(request.response_bytes))}</td>
            </tr>
          ))}
        </Table>
      )}
    </Card>
  );
}

/** The beginning of a list, and a button for the rest. */
function useFirstRows<T>(all: T[]) {
  const [showsAll, setShowsAll] = useState(false);
  const toggle = all.length > ROWS && (
    <button class="quiet" onClick={() => setShowsAll(!showsAll)}>
      {showsAll ? "Show fewer" : `Show all ${all.length}`}
    </button>
  );
  return { shown: showsAll ? all : all.slice(0, ROWS), toggle };
}

function Time({ ms }: { ms: number }) {
  const date = new Date(ms);
  return (
    <time dateTime={date.toISOString()} title={date.toString()}>
      {clock(ms)} <span class="muted">{duration(secondsSince(ms))} ago</span>
    </time>
  );
}

function describe(event: ClusterEvent): [topic: string, tone: Tone, text: string] {
  const { detail } = event;
  const reporters = new Intl.ListFormat("en").format(event.reporters.map(nameOfId).sort());
  const subject = event.subject && nameOfId(event.subject);

  switch (event.kind) {
    case "KIND_STARTED":
      return ["Start", "plain", `${reporters} started with version ${detail}`];
    case "KIND_ENTRIES_LOST":
      return [
        "Start",
        "warn",
        `${reporters} started from a log that ends early, as a copy of a running member does: ${detail}`,
      ];
    case "KIND_ELECTED": {
      const previous = subject && subject !== reporters ? `, replacing ${subject}` : "";
      const term = count(int(event.term));
      return ["Election", "accent", `${reporters} became the leader in term ${term}${previous}`];
    }
    case "KIND_STEPPED_DOWN":
      return ["Election", "warn", `${reporters} stepped down: ${detail}`];
    case "KIND_DISCONNECTED":
      return ["Connection", "warn", `${reporters} lost the connection to ${subject}`];
    case "KIND_RECONNECTED":
      return ["Connection", "good", `${reporters} reconnected to ${subject}`];
    case "KIND_MEMBER_ADDED":
      return ["Membership", "plain", `${subject} was added at ${detail}`];
    case "KIND_MEMBER_MOVED":
      return ["Membership", "plain", `${subject} moved to ${detail}`];
    case "KIND_MEMBER_PROMOTED":
      return ["Membership", "plain", `${subject} became a voter`];
    case "KIND_MEMBER_REMOVED":
      return ["Membership", "plain", `${subject} was removed`];
    case "KIND_ALARM_RAISED":
      if (detail === "FENCE") return ["Fence", "warn", "The cluster was fenced against writes"];
      return ["Alarm", "bad", `${detail} was raised for ${subject}`];
    case "KIND_ALARM_CLEARED":
      if (detail === "FENCE") return ["Fence", "good", "The fence was removed"];
      return ["Alarm", "good", `${detail} was cleared for ${subject}`];
    default:
      return ["Other", "plain", `${reporters} recorded an event that this version does not know`];
  }
}
