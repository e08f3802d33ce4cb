// Adds a member as a learner, shows the command that starts it, and follows it until it can vote.
//
// A member that was added this way needs neither the cluster's token nor a password to join.

import { useState } from "preact/hooks";
import { type Member, cluster, lagOf, nameOf, poll, responder } from "../api/cluster";
import { write } from "../api/store";
import { Command, Note } from "../ui/basics";
import { Dialog, Field, type Form } from "../ui/dialog";
import { plural } from "../ui/format";

/** A learner that is at most this many entries behind is offered for promotion. */
const CAUGHT_UP_ENTRIES = 1000;

const schemeOf = (urls?: string[]) => (urls?.[0]?.startsWith("https:") ? "https" : "http");

/** Quotes a word for a POSIX shell. Names and URLs of members may have any characters. */
const quoted = (word: string) =>
  /^[\w.,:/=@-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`;

/** Checks a URL that a member will listen at. */
function urlOf(text: string, scheme: string): string {
  const url = text.trim().replace(/\/$/, "");
  if (
    !new RegExp(`^${scheme}://(\\[[\\da-f:.]+\\]|[\\w.-]+):\\d+$`, "i").test(url) ||
    !URL.canParse(url)
  )
    throw new Error(`Write "${text}" as ${scheme}://HOST:PORT, like the URLs of the other members`);
  return url;
}

/** The command that starts a member that has been added. */
function commandFor(added: Member, name: string, clientUrl: string): string {
  const members = cluster.value!.members.flatMap((member) =>
    (member.peer_urls ?? []).map(
      (url) => `${member.id === added.id ? name : nameOf(member)}=${url}`,
    ),
  );
  const peerUrl = added.peer_urls![0];
  // A member can listen only at an IP address.
  const listening = (url: string) => url.replace(/\/\/(?![\d.]+:|\[|localhost:)[^:]+/, "//0.0.0.0");
  const tls = (prefix: string, url: string) =>
    url.startsWith("https:")
      ? [
          `--${prefix}cert-file=${name}.crt`,
          `--${prefix}key-file=${name}.key`,
          `--${prefix}trusted-ca-file=ca.crt`,
        ]
      : [];
  const flags = [
    `--name=${name}`,
    "--initial-cluster-state=existing",
    `--initial-cluster=${members.join(",")}`,
    `--initial-advertise-peer-urls=${peerUrl}`,
    `--listen-peer-urls=${listening(peerUrl)}`,
    `--advertise-client-urls=${clientUrl}`,
    `--listen-client-urls=${listening(clientUrl)}`,
    ...tls("", clientUrl),
    ...tls("peer-", peerUrl),
  ];
  return ["balsa", ...flags.map(quoted)].join(" \\\n  ");
}

interface Plan {
  id: string;
  name: string;
  clientUrl: string;
}

/** What the user has entered, by member ID. The cluster learns it only when the member starts. */
const plans = new Map<string, Plan>();

/** With `added`, the member exists already, and only has to be started. */
export function AddMemberDialog({ added }: { added?: Member }) {
  const [plan, setPlan] = useState<Plan>();
  const earlier = added && plans.get(added.id);
  const { members } = cluster.value!;
  const clientScheme = schemeOf(responder.value?.client_urls);
  const peerScheme = schemeOf(responder.value?.peer_urls);

  const add = async (form: Form) => {
    const name = form("name").trim();
    if (!/^[\w.-]+$/.test(name))
      throw new Error("A name has only letters, digits, dots, hyphens and underscores");
    if (members.some((member) => member.name === name))
      throw new Error(`There is a member ${name} already`);
    const clientUrl = urlOf(form("client"), clientScheme);

    const peerURLs = added?.peer_urls ?? [urlOf(form("peer"), peerScheme)];
    if (peerURLs.includes(clientUrl))
      throw new Error("The client URL needs another port than the peer URL");

    let id = added?.id;
    if (!id) {
      id = (await write("/v3/cluster/member/add", { peerURLs, isLearner: true })).member
        .ID as string;
      await poll();
    }
    plans.set(id, { id, name, clientUrl });
    setPlan(plans.get(id));
  };

  if (!plan) {
    return (
      <Dialog
        key="form"
        title={added ? "Start the new member" : "Add a member"}
        verb={added ? "Show the command" : "Add"}
        run={add}
      >
        <p>
          The member begins as a learner, so the cluster keeps its quorum while the member copies
          the data.
        </p>
        <Field
          label="Name"
          name="name"
          initial={earlier?.name ?? `n${members.length + (added ? 0 : 1)}`}
        />
        {!added && (
          <Field
            label="Peer URL"
            name="peer"
            hint={`Where the other members reach it, such as ${peerScheme}://10.0.0.4:2380`}
          />
        )}
        <Field
          label="Client URL"
          name="client"
          initial={earlier?.clientUrl}
          hint={`Where clients reach it, such as ${clientScheme}://10.0.0.4:2379`}
        />
      </Dialog>
    );
  }

  const member = members.find(({ id }) => id === plan.id);
  const lag = member?.status && lagOf(member.status, cluster.value!);
  const hasCaughtUp = !!member?.name && lag !== undefined && lag <= CAUGHT_UP_ENTRIES;
  const promote = () =>
    write("/v3/cluster/member/promote", { ID: plan.id }).then(() => `${plan.name} is a voter.`);
  const isLocal = (url: string) => /\/\/(localhost|127\.|\[::1\])/.test(url);
  const isOutOfReach =
    member &&
    !isLocal(member.peer_urls![0]) &&
    members.some((other) => other.peer_urls?.every(isLocal));
  return (
    <Dialog
      key="progress"
      title={`Start ${plan.name}`}
      verb="Promote to a voter"
      cancel="Close"
      wide
      blocked={!hasCaughtUp || !member?.is_learner}
      run={promote}
    >
      {member && (
        <>
          <p>
            Run this on its machine, in a directory for its data. Add the other flags that your
            members have.
          </p>
          <Command>{commandFor(member, plan.name, plan.clientUrl)}</Command>
        </>
      )}
      {[clientScheme, peerScheme].includes("https") && (
        <p>
          It needs a certificate and its key from the cluster's CA, in the files that the command
          names.
        </p>
      )}
      {isOutOfReach && (
        <Note>
          <span>
            Another machine cannot reach a member at <code>localhost</code>. Restart such members
            with a <code>--listen-peer-urls</code> that it can reach, and run{" "}
            <code>kvctl member update NAME --peer-urls=URL</code> for each.
          </span>
        </Note>
      )}
      <Note tone={hasCaughtUp ? "good" : "plain"}>
        {!member
          ? "The member is not in the list. Somebody may have removed it."
          : !member.is_learner
            ? `${plan.name} is a voter.`
            : hasCaughtUp
              ? `${plan.name} has caught up.`
              : lag === undefined
                ? `Waiting for ${plan.name} to start…`
                : `${plan.name} is copying the data, and is behind by ${plural(lag, "change")}.`}
      </Note>
    </Dialog>
  );
}
