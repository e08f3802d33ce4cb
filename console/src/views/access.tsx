// Users, roles and permissions. Users without the role `root` see their own.

import { KeyRound, Plus, UserRound, X } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { fromBase64, label, prefixEnd, toBase64, unescape } from "../api/bytes";
import { cluster, isRoot, isStandby } from "../api/cluster";
import { rangeOf, write } from "../api/store";
import { call } from "../api/transport";
import { Card, Choice, DocLink, Empty, Heading, Loaded, Note, Table } from "../ui/basics";
import { Action, Dialog, Field, dialog, isEditing } from "../ui/dialog";
import { count } from "../ui/format";
import { useQuery } from "../ui/query";

interface Permission {
  permType?: "WRITE" | "READWRITE";
  key?: string;
  range_end?: string;
}

type Form = (name: string) => string;

const ACCESS = { READ: "Read", WRITE: "Write", READWRITE: "Read and write" };
/** Each row takes a request. */
const MAX_ROWS = 50;

const auth = <T,>(path: string, request: object, signal: AbortSignal) =>
  call<T>(`/v3/auth/${path}`, request, { signal });
const change = (path: string, request: object, done: string) =>
  write(`/v3/auth/${path}`, request).then(() => done);
const rolesOf = async (name: string, signal: AbortSignal) =>
  (await auth<{ roles?: string[] }>("user/get", { name }, signal)).roles ?? [];

export function Access() {
  const [filter, setFilter] = useState("");
  const user = cluster.value!.user;
  const names = useQuery(
    async (signal) => {
      if (!isRoot.value) return { users: [user!], roles: await rolesOf(user!, signal) };
      const lists = ["user/list", "role/list"].map((path) =>
        auth<{ users?: string[]; roles?: string[] }>(path, {}, signal),
      );
      const [{ users = [] }, { roles = [] }] = await Promise.all(lists);
      return { users, roles };
    },
    [user, isRoot.value],
  );
  const matching = (names: string[]) => names.filter((name) => name.includes(filter));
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
          <span>
            <b>Authentication is off,</b> so anybody who can reach the cluster may do everything.{" "}
            <DocLink page="operations/users.md">How to turn it on</DocLink>
          </span>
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
        {({ users, roles }) => (
          <>
            <UserTable names={matching(users)} roles={roles} />
            <RoleTable names={matching(roles)} />
          </>
        )}
      </Loaded>
    </>
  );
}

function UserTable({ names, roles }: { names: string[]; roles: string[] }) {
  const shown = names.slice(0, MAX_ROWS);
  const query = useQuery(
    (signal) => Promise.all(shown.map((name) => rolesOf(name, signal))),
    [JSON.stringify(shown)],
  );
  const password = (
    <Field label="Password" name="password" type="password" autoComplete="new-password" />
  );
  const add = (form: Form) =>
    change(
      "user/add",
      { name: form("name"), password: form("password") },
      `Added ${form("name")}.`,
    );
  const addUser = (
    <Dialog title="Add a user" verb="Add" run={add}>
      <Field label="Name" name="name" />
      {password}
    </Dialog>
  );
  return (
    <Card
      title="Users"
      aside={
        isRoot.value && (
          <Action icon={Plus} opens={addUser}>
            Add user
          </Action>
        )
      }
    >
      {names.length === 0 ? (
        <Empty icon={UserRound} title="No users" />
      ) : (
        <Loaded query={query}>
          {(granted) => (
            <Table name="Users" columns={["User", "Roles", ""]}>
              {shown.map((name, at) => (
                <tr key={name}>
                  <td>
                    <b>{name}</b>
                  </td>
                  <td>
                    <div class="row">
                      {granted[at].map((role) => (
                        <Grant
                          what={`the role ${role} from ${name}`}
                          run={() => change("user/revoke", { name, role }, "The role is revoked.")}
                        >
                          {role}
                        </Grant>
                      ))}
                      {granted[at].length === 0 && <span class="muted">None</span>}
                    </div>
                  </td>
                  <td>
                    {isRoot.value && (
                      <div class="row end">
                        <Action
                          opens={
                            <GrantRoleDialog
                              user={name}
                              roles={[...new Set([...roles, "root"])].filter(
                                (role) => !granted[at].includes(role),
                              )}
                            />
                          }
                        >
                          Grant role
                        </Action>
                        <Action
                          opens={
                            <Dialog
                              title={`Change the password of ${name}`}
                              verb="Change"
                              run={(form) =>
                                change(
                                  "user/changepw",
                                  { name, password: form("password") },
                                  "The password is changed.",
                                )
                              }
                            >
                              <p>All sessions of this user end.</p>
                              {password}
                            </Dialog>
                          }
                        >
                          Change password
                        </Action>
                        <Action
                          danger
                          opens={
                            <Dialog
                              title={`Delete the user ${name}?`}
                              verb="Delete"
                              danger
                              run={() => change("user/delete", { name }, `Deleted ${name}.`)}
                            >
                              <p>Clients that use this name lose their access at once.</p>
                            </Dialog>
                          }
                        >
                          Delete
                        </Action>
                      </div>
                    )}
                  </td>
                </tr>
              ))}
            </Table>
          )}
        </Loaded>
      )}
      <Omitted names={names} />
    </Card>
  );
}

function RoleTable({ names }: { names: string[] }) {
  const shown = names.slice(0, MAX_ROWS);
  const permissionsOf = async (role: string, signal: AbortSignal) =>
    (await auth<{ perm?: Permission[] }>("role/get", { role }, signal)).perm ?? [];
  const query = useQuery(
    (signal) => Promise.all(shown.map((role) => permissionsOf(role, signal))),
    [JSON.stringify(shown)],
  );
  const add = (form: Form) => change("role/add", { name: form("name") }, `Added ${form("name")}.`);
  const addRole = (
    <Dialog title="Add a role" verb="Add" run={add}>
      <Field label="Name" name="name" />
    </Dialog>
  );
  return (
    <Card
      title="Roles"
      aside={
        isRoot.value && (
          <Action icon={Plus} opens={addRole}>
            Add role
          </Action>
        )
      }
    >
      {names.length === 0 ? (
        <Empty icon={KeyRound} title="No roles" />
      ) : (
        <Loaded query={query}>
          {(permissions) => (
            <Table name="Roles" columns={["Role", "Permissions", ""]}>
              {shown.map((role, at) => (
                <tr key={role}>
                  <td>
                    <b>{role}</b>
                  </td>
                  <td>
                    <div class="row">
                      {role === "root"
                        ? "Everything"
                        : permissions[at].map((permission) => {
                            const { key, range_end, permType = "READ" } = permission;
                            const revoke = () =>
                              change(
                                "role/revoke",
                                { role, key, range_end },
                                "The permission is revoked.",
                              );
                            return (
                              <Grant
                                what={`the permission on ${keysOf(permission)} from ${role}`}
                                run={revoke}
                              >
                                {ACCESS[permType]} <code>{keysOf(permission)}</code>
                              </Grant>
                            );
                          })}
                      {permissions[at].length === 0 && <span class="muted">None</span>}
                    </div>
                  </td>
                  <td>
                    {isRoot.value && role !== "root" && (
                      <div class="row end">
                        <Action opens={<GrantPermissionDialog role={role} />}>
                          Grant permission
                        </Action>
                        <Action
                          danger
                          opens={
                            <Dialog
                              title={`Delete the role ${role}?`}
                              verb="Delete"
                              danger
                              run={() => change("role/delete", { role }, `Deleted ${role}.`)}
                            >
                              <p>Its users lose its permissions at once.</p>
                            </Dialog>
                          }
                        >
                          Delete
                        </Action>
                      </div>
                    )}
                  </td>
                </tr>
              ))}
            </Table>
          )}
        </Loaded>
      )}
      <Omitted names={names} />
    </Card>
  );
}

function Omitted({ names }: { names: string[] }) {
  const omitted = names.length - MAX_ROWS;
  return omitted > 0 ? (
    <p class="more muted">Filter by name to see the other {count(omitted)}.</p>
  ) : null;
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

function keysOf({ key, range_end }: Permission): string {
  const [start, end] = [fromBase64(key), fromBase64(range_end)];
  if (!end) return label(start);
  if (start <= "\0" && end === "\0") return "*";
  if (end === prefixEnd(start)) return `${label(start)}*`;
  return `[${label(start)}, ${end === "\0" ? "∞" : label(end)})`;
}

function GrantRoleDialog({ user, roles }: { user: string; roles: string[] }) {
  const grant = (form: Form) =>
    change("user/grant", { user, role: form("role") }, `${user} has the role ${form("role")}.`);
  return (
    <Dialog title={`Grant a role to ${user}`} verb="Grant" blocked={roles.length === 0} run={grant}>
      <label class="field">
        Role
        <select name="role" required>
          {roles.map((role) => (
            <option value={role}>{role}</option>
          ))}
        </select>
      </label>
    </Dialog>
  );
}

function GrantPermissionDialog({ role }: { role: string }) {
  const [permType, setAccess] = useState<keyof typeof ACCESS>("READ");
  const [scope, setScope] = useState<"Prefix" | "Key" | "All">("Prefix");
  const grant = (form: Form) => {
    const key = unescape(form("key"));
    const range = scope === "Key" ? { key: toBase64(key) } : rangeOf(key);
    return change(
      "role/grant",
      { name: role, perm: { permType, ...range } },
      "The permission is granted.",
    );
  };
  return (
    <Dialog title={`Grant a permission to ${role}`} verb="Grant" run={grant}>
      <div class="row">
        <Choice
          name="Access"
          options={Object.entries(ACCESS) as [typeof permType, string][]}
          value={permType}
          onChange={setAccess}
        />
        <Choice
          name="Scope"
          options={[
            ["Prefix", "A prefix"],
            ["Key", "One key"],
            ["All", "All keys"],
          ]}
          value={scope}
          onChange={setScope}
        />
      </div>
      {scope !== "All" && <Field label={scope} name="key" />}
    </Dialog>
  );
}
