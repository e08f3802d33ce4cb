// The first page: the cluster's health, its load, and who causes the load.

import { CircleCheck, Inbox, OctagonAlert, TriangleAlert } from "lucide-preact";
import { fromBase64, label } from "../api/bytes";
import { cluster, hexId, int, isRoot, nameOf, pollError, responder } from "../api/cluster";
import { call } from "../api/transport";
import { Card, DocLink, Empty, Facts, Heading, Loaded, Loading, Table } from "../ui/basics";
import { Chart } from "../ui/chart";
import { compact, count, latency, plural, size } from "../ui/format";
import { useQuery } from "../ui/query";
import { link } from "../ui/route";
import { diagnose } from "./health";
import { MemberTable } from "./members";

interface Prefix {
  prefix?: string;
  keys?: string;
  amount?: string;
}

interface Prefixes {
  space?: { bytes?: string; prefixes?: Prefix[] };
  writes?: { changes?: string; prefixes?: Prefix[] };
}

const ROWS = 6;
const PREFIXES_POLL_MS = 3000;

export function Overview() {
  return (
    <>
      <Heading title="Overview">
        <span class="muted">
          Cluster <code>{hexId(cluster.value!.cluster)}</code>
        </span>
      </Heading>
      {!pollError.value && <Health />}
      <Card title="Members" aside={<a href={link("members")}>Manage</a>}>
        <MemberTable />
      </Card>
      <div class="columns">
        <Chart
          title="Requests per second"
          format={compact}
          least={4}
          series={{ Reads: (it) => it.reads.rate, Writes: (it) => it.writes.rate }}
        />
        <Chart
          title="Latency, p99"
          format={latency}
          least={1000}
          series={{ Reads: (it) => it.reads.p99, Writes: (it) => it.writes.p99 }}
        />
        <Chart
          title="Log fsync"
          format={latency}
          least={1000}
          series={{ p50: (it) => it.syncs.p50, p99: (it) => it.syncs.p99 }}
        />
        <Chart
          least={1000}
          title="Client traffic per second"
          format={size}
          series={{ Sent: (it) => it.sent, Received: (it) => it.received }}
        />
      </div>
      {isRoot.value ? (
        <>
          <TopPrefixes />
          <Clients />
        </>
      ) : (
        <p class="muted">
          The largest prefixes and the busiest clients are shown only to users with the role{" "}
          <code>root</code>.
        </p>
      )}
    </>
  );
}

function Health() {
  const { tone, title, summary, problems } = diagnose(cluster.value!);
  const Icon = { good: CircleCheck, warn: TriangleAlert, bad: OctagonAlert }[tone];
  const status = responder.value?.status;
  return (
    <section class={`card health ${tone}`} aria-label="Health">
      <div class="verdict">
        <Icon size={30} strokeWidth={1.75} />
        <div class="grow">
          <h2 aria-live="polite">{title}</h2>
          <p class="muted">{summary}</p>
        </div>
        {status && (
          <Facts
            facts={{
              Keys: isRoot.value && count(int(status.keys)),
              Revision: count(int(status.revision)),
              Size: size(int(status.state_bytes)),
              Term: count(int(status.term)),
            }}
          />
        )}
      </div>
      {problems.map((problem) => (
        <div class="problem">
          <b>{problem.title}.</b> {problem.advice}{" "}
          <DocLink page={problem.remedy}>How to fix this</DocLink>
        </div>
      ))}
    </section>
  );
}

function TopPrefixes() {
  const load = (signal: AbortSignal) =>
    call<Prefixes>("/balsa/v1/monitor/prefixes", { depth: 2 }, { signal, isLocal: true });
  const query = useQuery(load, [], PREFIXES_POLL_MS);
  const changes = int(query.data?.writes?.changes);
  return (
    <div class="columns">
      <Card title="Most space" aside="latest versions">
        <Loaded query={query}>
          {({ space }) =>
            space ? (
              <Bars prefixes={space.prefixes} format={size} empty="No keys yet" />
            ) : (
              <Loading />
            )
          }
        </Loaded>
      </Card>
      <Card title="Most writes" aside={changes > 0 && `last ${plural(changes, "change")}`}>
        <Loaded query={query}>
          {({ writes }) => (
            <Bars prefixes={writes?.prefixes} format={count} empty="No recent writes" />
          )}
        </Loaded>
      </Card>
    </div>
  );
}

function Bars({
  prefixes,
  format,
  empty,
}: {
  prefixes?: Prefix[];
  format: (amount: number) => string;
  empty: string;
}) {
  if (!prefixes) return <Empty icon={Inbox} title={empty} />;
  return (
    <ol class="bars">
      {prefixes.slice(0, ROWS).map(({ prefix, keys, amount }) => (
        <li key={prefix}>
          <a class="key" href={link("keys", { prefix: fromBase64(prefix) })}>
            {prefix ? label(fromBase64(prefix)) : "(other keys)"}
          </a>
          <span class="muted">{plural(int(keys), "key")}</span>
          <b>{format(int(amount))}</b>
          <i style={{ width: `${(100 * int(amount)) / int(prefixes[0].amount)}%` }} />
        </li>
      ))}
    </ol>
  );
}

function Clients() {
  const clients = cluster.value!.members.flatMap((member) =>
    (member.status?.clients ?? []).map((client) => ({ member, ...client })),
  );
  clients.sort((a, b) => int(b.requests_per_second) - int(a.requests_per_second));
  return (
    <Card title="Busiest clients">
      {clients.length === 0 ? (
        <Empty icon={Inbox} title="No recent requests" />
      ) : (
        <Table
          name="Clients"
          columns={[
            "Client",
            "User",
            "Member",
            ">Requests/s",
            ">Received/s",
            ">Sent/s",
            ">Watches",
          ]}
        >
          {clients.slice(0, 2 * ROWS).map((client) => (
            <tr>
              <td>
                <code>{client.address}</code>
              </td>
              <td>{client.user ?? <span class="muted">–</span>}</td>
              <td>{nameOf(client.member)}</td>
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
