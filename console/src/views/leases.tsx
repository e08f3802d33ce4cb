// The leases, their remaining time and their keys.

import { Timer, TimerOff } from "lucide-preact";
import { fromBase64 } from "../api/bytes";
import { hexId, int, isStandby } from "../api/cluster";
import { write } from "../api/store";
import { call } from "../api/transport";
import { Card, Empty, Facts, Heading, KeyLink, Loaded, Table } from "../ui/basics";
import { Action, Dialog } from "../ui/dialog";
import { count, duration, plural } from "../ui/format";
import { useQuery } from "../ui/query";
import { link, route } from "../ui/route";

const PAGE_SIZE = 20;
const POLL_MS = 3000;
/** How many keys of a lease are listed. */
const MAX_KEYS = 200;

export function Leases() {
  const id = route.value.bytes("id").match(/^(-?)([0-9a-f]{1,16})$/);
  return (
    <>
      <Heading title="Leases">{id && <a href={link("leases")}>All leases</a>}</Heading>
      {isStandby.value ? (
        <Empty icon={TimerOff} title="Leases do not run on a standby">
          <p>They end when the source ends them. After the promotion, each has its full TTL.</p>
        </Empty>
      ) : id ? (
        <LeaseDetails id={id[1] + BigInt(`0x${id[2]}`)} />
      ) : (
        <LeaseList />
      )}
    </>
  );
}

/** `id` is decimal, as in the API. Users see it in hexadecimal, as in kvctl. */
export function LeaseLink({ id }: { id: string }) {
  return (
    <a class="key" href={link("leases", { id: hexId(id) })}>
      {hexId(id)}
    </a>
  );
}

async function timeToLive(ID: string, keys: boolean, signal: AbortSignal) {
  type Lease = { TTL?: string; grantedTTL?: string; keys?: string[] };
  const lease = await call<Lease>("/v3/lease/timetolive", { ID, keys }, { signal });
  return {
    id: ID,
    remaining: int(lease.TTL),
    granted: int(lease.grantedTTL),
    keys: lease.keys ?? [],
  };
}

function LeaseList() {
  const ids = useQuery(
    (signal) => call<{ leases?: { ID: string }[] }>("/v3/lease/leases", {}, { signal }),
    [],
  );
  const all = ids.data?.leases ?? [];
  const first = Math.min(route.value.number("from"), Math.max(0, all.length - 1));
  const shown = all.slice(first, first + PAGE_SIZE).map((lease) => lease.ID);
  const leases = useQuery(
    (signal) => Promise.all(shown.map((id) => timeToLive(id, false, signal))),
    [shown.join()],
    POLL_MS,
  );
  const pages = all.length > PAGE_SIZE && (
    <>
      {first > 0 && <a href={link("leases", { from: Math.max(0, first - PAGE_SIZE) })}>Previous</a>}
      {count(first + 1)} to {count(first + shown.length)}
      {first + PAGE_SIZE < all.length && (
        <a href={link("leases", { from: first + PAGE_SIZE })}>Next</a>
      )}
    </>
  );
  return (
    <Card title={ids.data ? plural(all.length, "lease") : "All leases"} aside={pages}>
      <Loaded
        query={ids.data ? leases : { error: ids.error }}
        denied="Listing leases needs read permission on the keys of all of them. The page of a key links to its lease."
      >
        {(leases) =>
          leases.length === 0 ? (
            <Empty icon={Timer} title="No leases">
              <p>A lease deletes its keys when its owner stops renewing it.</p>
            </Empty>
          ) : (
            <Table name="Leases" columns={["ID", ">TTL", "Remaining", ""]}>
              {leases.map((lease) => (
                <tr key={lease.id}>
                  <td>
                    <LeaseLink id={lease.id} />
                  </td>
                  <td class="number">{lease.remaining >= 0 && duration(lease.granted)}</td>
                  <td>
                    {lease.remaining < 0 ? (
                      <span class="muted">Ended</span>
                    ) : (
                      <Remaining {...lease} />
                    )}
                  </td>
                  <td>
                    <div class="row end">{lease.remaining >= 0 && <Revoke id={lease.id} />}</div>
                  </td>
                </tr>
              ))}
            </Table>
          )
        }
      </Loaded>
    </Card>
  );
}

function Remaining({ remaining, granted }: { remaining: number; granted: number }) {
  return (
    <span class="progress">
      <progress value={remaining} max={granted} aria-label="Remaining time" />
      {duration(remaining)}
    </span>
  );
}

function LeaseDetails({ id }: { id: string }) {
  const lease = useQuery((signal) => timeToLive(id, false, signal), [id], POLL_MS);
  const keys = useQuery((signal) => timeToLive(id, true, signal), [id]);
  const exists = lease.data && lease.data.remaining >= 0;
  return (
    <Card title={`Lease ${hexId(id)}`} aside={exists && <Revoke id={id} />}>
      <Loaded query={lease}>
        {(lease) =>
          !exists ? (
            <Empty icon={TimerOff} title="There is no such lease">
              <p>When a lease expires or is revoked, its keys are deleted with it.</p>
            </Empty>
          ) : (
            <>
              <div class="summary">
                <Facts
                  facts={{
                    TTL: duration(lease.granted),
                    Keys: keys.data && count(keys.data.keys.length),
                    Remaining: <Remaining {...lease} />,
                  }}
                />
              </div>
              <Loaded
                query={keys}
                denied="Listing the keys of a lease needs read permission on all of them."
              >
                {({ keys }) => (
                  <ul class="list">
                    {keys.slice(0, MAX_KEYS).map((key) => (
                      <li>
                        <KeyLink of={fromBase64(key)} />
                      </li>
                    ))}
                    {keys.length > MAX_KEYS && (
                      <li class="muted">and {count(keys.length - MAX_KEYS)} more</li>
                    )}
                    {keys.length === 0 && <li class="muted">No key has this lease.</li>}
                  </ul>
                )}
              </Loaded>
            </>
          )
        }
      </Loaded>
    </Card>
  );
}

function Revoke({ id }: { id: string }) {
  return (
    <Action danger opens={<RevokeDialog id={id} />}>
      Revoke
    </Action>
  );
}

function RevokeDialog({ id }: { id: string }) {
  const { data } = useQuery((signal) => timeToLive(id, true, signal), [id]);
  const revoke = () => write("/v3/lease/revoke", { ID: id }).then(() => "The lease is revoked.");
  return (
    <Dialog title={`Revoke lease ${hexId(id)}?`} verb="Revoke" danger run={revoke}>
      <p>
        This deletes its {data ? <b>{plural(data.keys.length, "key")}</b> : "keys"}, and releases
        the locks that it holds.
      </p>
    </Dialog>
  );
}
