// The members, and the operations on the whole cluster.

import { Archive, Crown, Download, Plus } from "lucide-preact";
import { useState } from "preact/hooks";
import { fromBase64, toArray } from "../api/bytes";
import {
  type Member,
  cluster,
  hexId,
  int,
  isRoot,
  lagOf,
  nameOf,
  poll,
  responder,
  wasAsked,
} from "../api/cluster";
import { revisions, write } from "../api/store";
import { stream } from "../api/transport";
import { Badge, Card, Heading, Loaded, Note, Table, type Tone, download } from "../ui/basics";
import { Action, Confirm, Dialog, Field, Progress, dialog } from "../ui/dialog";
import { count, duration, plural, size } from "../ui/format";
import { useOnce } from "../ui/query";
import { AddMemberDialog } from "./add-member";

const ROLES: Record<string, [string, Tone]> = {
  ROLE_LEADER: ["Leader", "accent"],
  ROLE_FOLLOWER: ["Follower", "plain"],
  ROLE_CANDIDATE: ["Candidate", "warn"],
  ROLE_LEARNER: ["Learner", "plain"],
};

export function Members() {
  return (
    <>
      <Heading title="Members" />
      {!isRoot.value && (
        <Note tone="plain">
          <span>
            Changing members, backups and compaction need the role <code>root</code>.
          </span>
        </Note>
      )}
      <Card
        title="Status"
        aside={
          isRoot.value && (
            <Action icon={Plus} worksOnStandby opens={<AddMemberDialog />}>
              Add a member
            </Action>
          )
        }
      >
        <MemberTable />
      </Card>
      <Card title="Membership">
        <Table name="Addresses" columns={["Member", "ID", "Client URLs", "Peer URLs", ""]}>
          {cluster.value!.members.map((member) => (
            <tr key={member.id}>
              <td>
                <b>{nameOf(member)}</b>
              </td>
              <td>
                <code>{hexId(member.id)}</code>
              </td>
              <td>
                {member.client_urls?.map((url) => (
                  <div>
                    <code>{url}</code>
                  </div>
                ))}
              </td>
              <td>
                {member.peer_urls?.map((url) => (
                  <div>
                    <code>{url}</code>
                  </div>
                ))}
              </td>
              <td>{isRoot.value && <MemberActions member={member} />}</td>
            </tr>
          ))}
        </Table>
      </Card>
      <div class="columns" hidden={!isRoot.value}>
        <Card title="Backup">
          <div class="padded stack">
            <p>
              All keys with their history, the leases, users and roles, in etcd's snapshot format.{" "}
              <code>balsa restore</code> reads it.
            </p>
            <div>
              <button onClick={() => (dialog.value = <BackupDialog />)}>
                <Download size={15} />
                Download a backup
              </button>
            </div>
          </div>
        </Card>
        <Card title="Compaction">
          <div class="padded stack">
            <p>
              Discards old versions of keys, and frees their space. The latest value of every key
              stays.
            </p>
            <div>
              <Action icon={Archive} opens={<CompactDialog />}>
                Compact the history
              </Action>
            </div>
          </div>
        </Card>
      </div>
    </>
  );
}

export function MemberTable() {
  const all = cluster.value!;
  return (
    <Table
      name="Status of the members"
      columns={["Member", "Role", ">Lag", ">Size", ">Free disk", ">Uptime", ">Version"]}
    >
      {all.members.map((member) => {
        const { status, id } = member;
        const [role, tone] = roleOf(member);
        return (
          <tr key={id}>
            <td>
              <b>{nameOf(member)}</b>{" "}
              {id === all.responder && <span class="muted">(this one)</span>}
            </td>
            <td>
              <Badge tone={tone}>
                {role === "Leader" && <Crown size={12} />}
                {role}
              </Badge>{" "}
              {member.is_read_replica && !status && wasAsked(member, all) && (
                <Badge tone="warn">Unreachable</Badge>
              )}
              {member.alarms?.map((alarm) => (
                <Badge tone="bad">{alarm}</Badge>
              ))}
            </td>
            {status ? (
              <>
                <td class="number">{count(lagOf(status, all))}</td>
                <td class="number">
                  {size(int(status.state_bytes))}
                  {status.quota_bytes && (
                    <div class="muted">
                      quota: {size(int(status.quota_used_bytes))} of {size(int(status.quota_bytes))}
                    </div>
                  )}
                </td>
                <td class="number">
                  {status.free_disk_bytes ? size(int(status.free_disk_bytes)) : "–"}
                </td>
                <td class="number">{duration(int(status.uptime_us) / 1e6)}</td>
                <td class="number">{status.version}</td>
              </>
            ) : (
              <td colSpan={5} class="muted wrap">
                {member.failure}
              </td>
            )}
          </tr>
        );
      })}
    </Table>
  );
}

/** Links to the consoles of the other members, for when this one is down. */
export function OtherConsoles() {
  const others = cluster
    .value!.members.filter((member) => member !== responder.value)
    .flatMap((member) => {
      const url = member.client_urls?.find((url) => /^https?:\/\/[\w.:[\]-]+$/.test(url));
      return url
        ? [
            <>
              {" "}
              <a href={`${url}/console/${location.hash}`}>{nameOf(member)}</a>
              {member.failure && " (was unreachable)"}
            </>,
          ]
        : [];
    });
  return others.length ? <>Other members:{others}</> : null;
}

function roleOf({ name, status, is_read_replica }: Member): [string, Tone] {
  if (is_read_replica) return ["Read replica", "plain"];
  if (!status && !name) return ["Not started", "warn"];
  if (!status) return ["Unreachable", "bad"];
  return ROLES[status.role] ?? ["Unknown", "plain"];
}

function MemberActions({ member }: { member: Member }) {
  const [name, ID] = [nameOf(member), member.id];
  const confirm = (
    title: string,
    verb: string,
    path: string,
    request: object,
    done: string,
    text: string,
  ) => (
    <Dialog {...{ title, verb }} run={() => write(path, request).then(() => done)}>
      <p>{text}</p>
    </Dialog>
  );
  return (
    <div class="row end">
      {member.alarms?.map((alarm) => (
        <Action
          worksOnStandby
          opens={confirm(
            `Clear the alarm of ${name}?`,
            "Clear",
            "/v3/maintenance/alarm",
            { action: "DEACTIVATE", memberID: ID, alarm },
            "The alarm is cleared.",
            "Remove its cause first, or it will be raised again.",
          )}
        >
          {`Clear ${alarm}`}
        </Action>
      ))}
      {!member.name && (
        <Action worksOnStandby opens={<AddMemberDialog added={member} />}>
          Start
        </Action>
      )}
      {member.name && member.is_learner && !member.is_read_replica && (
        <Action
          worksOnStandby
          opens={confirm(
            `Promote ${name}?`,
            "Promote",
            "/v3/cluster/member/promote",
            { ID },
            `${name} is a voter.`,
            "It becomes a voter, and counts toward the quorum. It must have caught up first.",
          )}
        >
          Promote
        </Action>
      )}
      {member.status?.role === "ROLE_FOLLOWER" && (
        <Action
          worksOnStandby
          opens={confirm(
            `Make ${name} the leader?`,
            "Move the leader",
            "/balsa/v1/monitor/transfer-leadership",
            { to: ID },
            `${name} is the leader.`,
            "Writes pause for a moment while the leadership moves.",
          )}
        >
          Make leader
        </Action>
      )}
      <Action worksOnStandby danger opens={<RemoveDialog member={member} />}>
        Remove
      </Action>
    </div>
  );
}

function RemoveDialog({ member }: { member: Member }) {
  const name = nameOf(member);
  const load = async () => {
    await poll();
    const voters = cluster.value!.members.filter(
      (other) => !other.is_learner && other.id !== member.id,
    );
    const votes = cluster.value!.members.some(
      ({ id, is_learner }) => id === member.id && !is_learner,
    );
    return { votes, all: voters.length, responding: voters.filter((voter) => voter.status).length };
  };
  const run = () =>
    write("/v3/cluster/member/remove", { ID: member.id }).then(() => `${name} is removed.`);
  return (
    <Confirm title={`Remove ${name}?`} verb="Remove" guard="dialog" {...{ load, run }}>
      {({ votes, all, responding }) => (
        <p>
          The {votes ? "voter" : "learner"} stops, and cannot rejoin with its data. This cannot be
          undone. The cluster then has {plural(all, "voter")}, with {responding} responding.
        </p>
      )}
    </Confirm>
  );
}

function CompactDialog() {
  const query = useOnce(revisions, []);
  const compact = async (form: (name: string) => string) => {
    await write("/v3/kv/compaction", { revision: form("revision") });
    return `The history before revision ${form("revision")} is discarded.`;
  };
  return (
    <Dialog title="Compact the history" verb="Compact" danger blocked={!query.data} run={compact}>
      <p>
        Older versions can then no longer be read or restored, and clients that watch from before
        this revision must list their keys again.
      </p>
      <Loaded query={query}>
        {({ oldest, latest }) => (
          <Field
            label="Keep the history from revision"
            name="revision"
            type="number"
            initial={String(latest)}
            hint={`It now spans revisions ${count(oldest)} to ${count(latest)}.`}
          />
        )}
      </Loaded>
    </Dialog>
  );
}

/** The browser may move a blob of this size to disk. */
const BLOB_BYTES = 16 << 20;

function BackupDialog() {
  const [progress, setProgress] = useState<{ done: number; total: number }>();
  const save = async (_: unknown, signal: AbortSignal) => {
    setProgress({ done: 0, total: 0 });
    const blobs: Blob[] = [];
    const chunks: Uint8Array<ArrayBuffer>[] = [];
    let [done, saved, last] = [0, 0, { remaining: 1, length: 0 }];
    type Chunk = { blob?: string; remaining_bytes?: string };
    for await (const chunk of stream<Chunk>("/v3/maintenance/snapshot", [{}], {
      signal,
      isLocal: true,
    })) {
      chunks.push(toArray(fromBase64(chunk.blob)));
      last = { remaining: int(chunk.remaining_bytes), length: chunks.at(-1)!.length };
      done += last.length;
      if (done - saved > BLOB_BYTES) {
        blobs.push(new Blob(chunks.splice(0)));
        saved = done;
      }
      setProgress({ done, total: done + last.remaining });
    }
    // The last message is the file's SHA-256.
    if (last.remaining > 0 || last.length !== 32) throw new Error("the backup is incomplete");
    const time = new Date().toISOString().slice(0, 19).replaceAll(":", "");
    download(`balsa-${time}.db`, new Blob([...blobs, ...chunks]));
    return `Downloaded a backup of ${size(done)}.`;
  };
  return (
    <Dialog title="Download a backup" verb="Download" run={save}>
      <p>
        The file has every secret in the store, so keep it safe. For many gigabytes, use{" "}
        <code>kvctl snapshot save</code>.
      </p>
      {progress && (
        <Progress {...progress}>
          {progress.total
            ? `${size(progress.done)} of ${size(progress.total)}`
            : "Measuring the backup…"}
        </Progress>
      )}
    </Dialog>
  );
}
