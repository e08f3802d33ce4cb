// The leases, their remaining time and their keys.

import { Timer, TimerOff } from "lucide-preact";
import type { Bytes } from "../api/bytes";
import { isStandby } from "../api/cluster";
import { timeToLive, write } from "../api/store";
import { ApiError, call } from "../api/transport";
import { Card, Empty, Facts, Heading, KeyLink, Loaded, Table } from "../ui/basics";
import { Action, Confirm } from "../ui/dialog";
import { count, duration, plural } from "../ui/format";
import { useQuery } from "../ui/query";
import { link, route } from "../ui/route";

const PAGE_SIZE = 20;
/** How many keys of a lease are listed. */
const MAX_KEYS = 200;

/** Ids are decimal in the API. Users see them as kvctl prints them. */
const hexId = (id: string) => BigInt.asUintN(64, BigInt(id)).toString(16).padStart(16, "0");

export function Leases() {
  const id = route.value.bytes("id").match(/^[0-9a-f]{1,16}$/)?.[0];
  return (
    <>
      <Heading title="Leases">{id && <a href={link("leases")}>All leases</a>}</Heading>
      {isStandby.value ? (
        <Empty icon={TimerOff} title="Leases do not run on a standby">
          <p>They end when the source ends them. After the promotion, each has its full TTL.</p>
        </Empty>
      ) : id ? (
        <LeaseDetails id={String(BigInt.asIntN(64, BigInt(`0x${id}`)))} />
      ) : (
        <LeaseList />
      )}
    </>
  );
}

export function LeaseLink({ id }: { id: string }) {
  return (
    <a class="key" href={link("leases", { id: hexId(id) })}>
      {hexId(id)}
    </a>
  );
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
  const lease = useQuery((signal) => timeToLive(id, false, signal), [id]);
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
                {({ keys }) => <LeaseKeys keys={keys} />}
              </Loaded>
            </>
          )
        }
      </Loaded>
    </Card>
  );
}

function LeaseKeys({ keys }: { keys: Bytes[] }) {
  return (
    <ul class="list">
      {keys.slice(0, MAX_KEYS).map((key) => (
        <li>
          <KeyLink of={key} />
        </li>
      ))}
      {keys.length > MAX_KEYS && <li class="muted">and {count(keys.length - MAX_KEYS)} more</li>}
      {keys.length === 0 && <li class="muted">No key has this lease.</li>}
    </ul>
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
  // A user may be allowed to delete the keys, but not to list them.
  const load = (signal: AbortSignal) =>
    timeToLive(id, true, signal).then(
      ({ keys }) => keys.sort(),
      (error) =>
        error instanceof ApiError && error.kind === "denied" ? null : Promise.reject(error),
    );
  const run = () => write("/v3/lease/revoke", { ID: id }).then(() => "The lease is revoked.");
  return (
    <Confirm title={`Revoke lease ${hexId(id)}?`} verb="Revoke" guard="dialog" {...{ load, run }}>
      {(keys) => (
        <>
          <p>
            This deletes its{" "}
            {keys ? <b>{plural(keys.length, "key")}</b> : "keys, which you may not list"}, and
            releases the locks that it holds.
          </p>
          {keys && (
            <div class="preview">
              <LeaseKeys keys={keys} />
            </div>
          )}
        </>
      )}
    </Confirm>
  );
}
