// Users, roles and permissions. Users without the role `root` see their own.

import { KeyRound, type LucideIcon, Plus, UserRound, X } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import {
  change,
  describe,
  keysOf,
  listRoles,
  listUsers,
  permissionsOf,
  rolesOf,
} from "../../api/access";
import { cluster, isRoot, isStandby } from "../../api/cluster";
import { Card, Empty, Heading, Loaded, Note, Table } from "../../ui/basics";
import { Action, Dialog, dialog, isEditing } from "../../ui/dialog";
import { count } from "../../ui/format";
import { useQuery } from "../../ui/query";
import {
  AddRoleDialog,
  AddUserDialog,
  DeleteRoleDialog,
  DeleteUserDialog,
  GrantPermissionDialog,
  GrantRoleDialog,
  PasswordDialog,
} from "./dialogs";
import { EnableDialog } from "./enable";

/** Each row takes a request. */
const MAX_ROWS = 50;

export function Access() {
  const [filter, setFilter] = useState("");
  const user = cluster.value!.user;
  const names = useQuery(
    async (signal) =>
      isRoot.value
        ? Promise.all([listUsers(signal), listRoles(signal)])
        : [[user!], await rolesOf(user!, signal)],
    [user, isRoot.value],
  );
  return (
    <>
      <Heading title="Users and roles">
        {isRoot.value && (
          <input
            type="search"
            aria-label="Filter by name"
            placeholder="Filter by name"
            onInput={(event) => setFilter(event.currentTarget.value)}
          />
        )}
      </Heading>
      {!user && (
        <Note>
          <span class="grow">
            <b>Authentication is off,</b> so anybody who can reach the cluster may do everything.
          </span>
          <Action opens={<EnableDialog />}>Turn it on</Action>
        </Note>
      )}
      {!isRoot.value && (
        <Note tone="plain">
          <span>
            Without the role <code>root</code>, you see only your own roles.
          </span>
        </Note>
      )}
      <Loaded query={names}>
        {([users, roles]) => (
          <>
            <Users {...{ users, roles, filter }} />
            <Roles {...{ roles, filter }} />
          </>
        )}
      </Loaded>
    </>
  );
}

function Users({ users, roles, filter }: { users: string[]; roles: string[]; filter: string }) {
  return (
    <NameTable
      noun="user"
      columns={["User", "Roles", ""]}
      icon={UserRound}
      names={users}
      filter={filter}
      adds={<AddUserDialog />}
      load={rolesOf}
      grants={(name, granted) =>
        granted.map((role) => (
          <Grant
            what={`the role ${role} from ${name}`}
            run={() => change("user/revoke", { name, role }).then(() => "The role is revoked.")}
          >
            {role}
          </Grant>
        ))
      }
      actions={(name, granted) => (
        <>
          <Action
            opens={
              <GrantRoleDialog
                user={name}
                roles={[...new Set([...roles, "root"])].filter((role) => !granted.includes(role))}
              />
            }
          >
            Grant role
          </Action>
          <Action opens={<PasswordDialog name={name} />}>Change password</Action>
          <Action danger opens={<DeleteUserDialog name={name} />}>
            Delete
          </Action>
        </>
      )}
    />
  );
}

function Roles({ roles, filter }: { roles: string[]; filter: string }) {
  return (
    <NameTable
      noun="role"
      columns={["Role", "Permissions", ""]}
      icon={KeyRound}
      names={roles}
      filter={filter}
      adds={<AddRoleDialog />}
      load={permissionsOf}
      grants={(role, permissions) =>
        role === "root"
          ? ["Everything"]
          : permissions.map((permission) => {
              const { key, range_end } = permission;
              const revoke = () =>
                change("role/revoke", { role, key, range_end }).then(
                  () => "The permission is revoked.",
                );
              return (
                <Grant what={`all access to ${keysOf(permission)} from ${role}`} run={revoke}>
                  {describe(permission)}
                </Grant>
              );
            })
      }
      actions={(role) =>
        role !== "root" && (
          <>
            <Action opens={<GrantPermissionDialog role={role} />}>Grant permission</Action>
            <Action danger opens={<DeleteRoleDialog role={role} />}>
              Delete
            </Action>
          </>
        )
      }
    />
  );
}

/** The users or the roles that match a filter, each with what it has been granted. */
function NameTable<T>(props: {
  noun: "user" | "role";
  columns: string[];
  icon: LucideIcon;
  names: string[];
  filter: string;
  adds: ComponentChildren;
  load: (name: string, signal: AbortSignal) => Promise<T[]>;
  grants: (name: string, granted: T[]) => ComponentChildren[];
  actions: (name: string, granted: T[]) => ComponentChildren;
}) {
  const { noun, columns, icon, names, filter, adds, load, grants, actions } = props;
  const title = `${columns[0]}s`;
  const matching = names.filter((name) => name.includes(filter));
  const shown = matching.slice(0, MAX_ROWS);
  // A name may have been deleted since it was listed.
  const unlessGone = (error: Error) =>
    /not found/.test(error.message) ? [] : Promise.reject(error);
  const query = useQuery(
    (signal) => Promise.all(shown.map((name) => load(name, signal).catch(unlessGone))),
    [JSON.stringify(shown)],
  );
  const row = (name: string, granted: T[]) => {
    const badges = grants(name, granted);
    return (
      <tr key={name}>
        <td class="name">
          <b>{name}</b>
        </td>
        <td>
          <div class="row">{badges.length ? badges : <span class="muted">None</span>}</div>
        </td>
        <td>{isRoot.value && <div class="row end">{actions(name, granted)}</div>}</td>
      </tr>
    );
  };
  return (
    <Card
      title={title}
      aside={isRoot.value && <Action icon={Plus} opens={adds}>{`Add ${noun}`}</Action>}
    >
      {shown.length === 0 ? (
        <Empty icon={icon} title={names.length ? `No ${noun} matches the filter` : `No ${noun}s`} />
      ) : (
        <Loaded query={query}>
          {(granted) => (
            <Table name={title} columns={columns}>
              {shown.map((name, at) => row(name, granted[at]))}
            </Table>
          )}
        </Loaded>
      )}
      {matching.length > MAX_ROWS && (
        <p class="more muted">
          Filter by name to see the other {count(matching.length - MAX_ROWS)}.
        </p>
      )}
    </Card>
  );
}

/** A role or a permission, with a button that revokes it. */
function Grant({
  what,
  run,
  children,
}: {
  what: string;
  run: () => Promise<string>;
  children: ComponentChildren;
}) {
  const confirm = <Dialog title={`Revoke ${what}?`} verb="Revoke" danger run={run} />;
  return (
    <span class="badge plain">
      {children}
      {isRoot.value && isEditing.value && !isStandby.value && (
        <button
          class="quiet"
          aria-label={`Revoke ${what}`}
          onClick={() => (dialog.value = confirm)}
        >
          <X size={13} />
        </button>
      )}
    </span>
  );
}
