// The first page: the cluster's health, its recent load and events, and who causes the load.

import { CircleCheck, Inbox, OctagonAlert, TriangleAlert } from "lucide-preact";
import { fromBase64, label } from "../api/bytes";
import { cluster, hexId, int, isRoot, pollError, responder, toneOf } from "../api/cluster";
import { elections, loadTimeline, secondsSince, timeline } from "../api/timeline";
import { call } from "../api/transport";
import {
  Card,
  Choice,
  Empty,
  Facts,
  Failure,
  Heading,
  Loaded,
  Loading,
  Remedy,
  Table,
  withCode,
} from "../ui/basics";
import { Chart } from "../ui/chart";
import { compact, count, duration, latency, plural, size } from "../ui/format";
import { useQuery } from "../ui/query";
import { STANDBY } from "../ui/remedies";
import { go, link, route } from "../ui/route";
import { Events, SlowRequests } from "./events";
import { MemberTable } from "./members";

interface Prefix {
  prefix?: string;
  keys?: string;
  amount?: string;
  history_bytes?: string;
}

interface Prefixes {
  space?: { bytes?: string; prefixes?: Prefix[] };
  writes?: { period_ms?: string; prefixes?: Prefix[] };
}

const ROWS = 6;

export function Overview() {
  return (
    <>
      <Heading title="Overview">
        <span class="muted">
          Cluster <code>{hexId(cluster.value!.cluster)}</code>
        </span>
      </Heading>
      {!pollError.value && <Health />}
      {!pollError.value && <Standby />}
      <Card title="Members" aside={<a href={link("members")}>Manage</a>}>
        <MemberTable />
      </Card>
      <Recent />
      {isRoot.value ? (
        <>
          <TopPrefixes />
          <Clients />
        </>
      ) : (
        <p class="muted">
          Slow requests, the largest prefixes and the busiest clients are shown only to users with
          the role <code>root</code>.
        </p>
      )}
    </>
  );
}

const capitalize = (word: string) => word.charAt(0).toUpperCase() + word.slice(1);

function Health() {
  const { verdict } = cluster.value!;
  if (!verdict) return null;
  const { state, summary, tolerance, problems = [] } = verdict;
  const tone = toneOf(verdict);
  const Icon = { good: CircleCheck, warn: TriangleAlert, bad: OctagonAlert }[tone];
  const status = responder.value?.status;
  const elected = elections.value.at(-1);
  return (
    <section class={`card health ${tone}`} aria-label="Health">
      <div class="verdict">
        <Icon size={30} strokeWidth={1.75} />
        <div class="grow">
          <h2 aria-live="polite">{state}</h2>
          <p class="muted">
            {summary}. {tolerance}
          </p>
        </div>
        {status && (
          <Facts
            facts={{
              Keys: isRoot.value && count(int(status.keys)),
              Revision: count(int(status.revision)),
              Size: size(int(status.state_bytes)),
              Term: count(int(status.term)),
              "Last election": elected && `${duration(secondsSince(elected))} ago`,
            }}
          />
        )}
      </div>
      {problems.map((problem) => (
        <div class="problem" key={`${problem.member} ${problem.remedy}`}>
          <b>{problem.title.replace(/^(the|an?|no) /, capitalize)}.</b> {withCode(problem.advice)}
          <Remedy page={problem.remedy} />
        </div>
      ))}
    </section>
  );
}

/** How close a standby is to its source. `Health` shows a divergence and a cutover. */
function Standby() {
  const { standby, standby_lag_ms } = cluster.value!;
  if (!standby) return null;
  const { verified } = standby;
  return (
    <Card title="Standby">
      <div class="verdict">
        <Facts
          facts={{
            "Behind the source": standby_lag_ms ? duration(int(standby_lag_ms) / 1000) : "Unknown",
            "Last verified revision": verified ? count(int(verified.revision)) : "None yet",
            Verified:
              verified && timeline.value && `${duration(secondsSince(int(verified.time_ms)))} ago`,
          }}
        />
      </div>
      <div class="summary">
        <Remedy page={STANDBY} title="How to cut over" />
      </div>
    </Card>
  );
}

/** What the members have recorded, also before this page was opened. */
function Recent() {
  const minutes = Math.min(route.value.number("minutes") || 60, 60);
  const load = (signal: AbortSignal) => loadTimeline(minutes, signal);
  const { error } = useQuery(load, [minutes]);

  // If the member is gone, the frame says so, and the last response is still worth showing.
  if (error && (!timeline.value || !pollError.value)) return <Failure error={error} />;
  if (!timeline.value) return <Loading />;
  return (
    <>
      <div class="heading">
        <span class="muted">The load of all members. Dashed lines mark elections.</span>
        <Choice
          name="Time span"
          options={[
            ["5", "5 minutes"],
            ["15", "15 minutes"],
            ["60", "1 hour"],
          ]}
          value={String(minutes)}
          onChange={(minutes) => go(route.value.with({ minutes }))}
        />
      </div>
      <div class="columns">
        <Chart
          title="Requests per second"
          format={compact}
          least={4}
          series={{
            Reads: (it) => it.reads_per_second ?? 0,
            Writes: (it) => it.writes_per_second ?? 0,
          }}
        />
        <Chart
          title="Latency, p99 of the slowest member"
          format={latency}
          least={1000}
          series={{
            Reads: (it) => it.read_p99_us ?? null,
            Writes: (it) => it.write_p99_us ?? null,
          }}
        />
        <Chart
          title="Log fsync of the slowest member"
          format={latency}
          least={1000}
          series={{ p50: (it) => it.sync_p50_us ?? null, p99: (it) => it.sync_p99_us ?? null }}
        />
        <Chart
          least={1000}
          title="Client traffic per second"
          format={size}
          series={{
            Sent: (it) => it.sent_bytes_per_second ?? 0,
            Received: (it) => it.received_bytes_per_second ?? 0,
          }}
        />
      </div>
      <Events events={timeline.value.events} />
      {isRoot.value && <SlowRequests requests={timeline.value.slow_requests} />}
    </>
  );
}

function TopPrefixes() {
  const load = (signal: AbortSignal) =>
    call<Prefixes>("/balsa/v1/monitor/prefixes", { depth: 2 }, { signal, isLocal: true });
  const query = useQuery(load, []);
  const seconds = int(query.data?.writes?.period_ms) / 1000;
  const rate = (changes: number) => `${compact(changes / seconds)}/s`;
  return (
    <div class="columns">
      <Card title="Most space" aside="with history">
        <Loaded query={query}>
          {({ space }) =>
            space ? (
              <Bars
                prefixes={space.prefixes}
                format={size}
                detail={keysAndHistory}
                empty="No keys yet"
              />
            ) : (
              <Loading />
            )
          }
        </Loaded>
      </Card>
      <Card title="Most writes" aside="last seconds">
        <Loaded query={query}>
          {({ writes }) => (
            <Bars
              prefixes={seconds ? writes?.prefixes : undefined}
              format={rate}
              empty="No recent writes"
            />
          )}
        </Loaded>
      </Card>
    </div>
  );
}

function keysAndHistory({ keys, history_bytes }: Prefix): string {
  const history = history_bytes ? `, ${size(int(history_bytes))} history` : "";
  return plural(int(keys), "key") + history;
}

function Bars({
  prefixes,
  format,
  detail,
  empty,
}: {
  prefixes?: Prefix[];
  format: (amount: number) => string;
  detail?: (prefix: Prefix) => string;
  empty: string;
}) {
  if (!prefixes) return <Empty icon={Inbox} title={empty} />;
  const total = (usage: Prefix) => int(usage.amount) + int(usage.history_bytes);
  return (
    <ol class="bars">
      {prefixes.slice(0, ROWS).map((usage) => (
        <li key={usage.prefix}>
          <a class="key" href={link("keys", { prefix: fromBase64(usage.prefix) })}>
            {usage.prefix ? label(fromBase64(usage.prefix)) : "(other keys)"}
          </a>
          <span class="muted">{detail?.(usage)}</span>
          <b>{format(total(usage))}</b>
          <i style={{ width: `${(100 * total(usage)) / total(prefixes[0])}%` }} />
        </li>
      ))}
    </ol>
  );
}

function Clients() {
  const clients = cluster.value!.clients ?? [];
  return (
    <Card title="Busiest clients">
      {clients.length === 0 ? (
        <Empty icon={Inbox} title="No recent requests" />
      ) : (
        <Table
          name="Clients"
          columns={[
            "Client",
            "From",
            ">Connections",
            ">Requests/s",
            ">Received/s",
            ">Sent/s",
            ">Watches",
          ]}
        >
          {clients.slice(0, 2 * ROWS).map((client) => (
            <tr>
              <td>{client.user ?? client.address}</td>
              <td>
                <code>{client.address}</code>
              </td>
              <td class="number">{count(int(client.connections))}</td>
              <td class="number">{count(int(client.requests_per_second))}</td>
              <td class="number">{size(int(client.received_bytes_per_second))}</td>
              <td class="number">{size(int(client.sent_bytes_per_second))}</td>
              <td class="number">{count(int(client.watches))}</td>
            </tr>
          ))}
        </Table>
      )}
    </Card>
  );
}
