// The dialogs that change users and roles.

import { useState } from "preact/hooks";
import {
  ACCESS,
  type Access,
  change,
  describe,
  grant,
  permissionsOf,
  rolesOf,
} from "../../api/access";
import { toBase64, unescape } from "../../api/bytes";
import { rangeOf } from "../../api/store";
import { Choice } from "../../ui/basics";
import {
  Checkbox,
  Confirm,
  Dialog,
  Field,
  type Form,
  NewPassword,
  newPassword,
} from "../../ui/dialog";

/** A name with a space at an end looks like another name, and could not be told from it later. */
function newName(form: Form): string {
  const name = form("name");
  if (name !== name.trim()) throw new Error("A name must not begin or end with a space");
  return name;
}

export function AddUserDialog() {
  const [hasNoPassword, setHasNoPassword] = useState(false);
  const add = async (form: Form) => {
    const name = newName(form);
    const credential = hasNoPassword
      ? { options: { no_password: true } }
      : { password: newPassword(form) };
    await change("user/add", { name, ...credential });
    return `Added ${name}.`;
  };
  return (
    <Dialog title="Add a user" verb="Add" run={add}>
      <Field label="Name" name="name" />
      {!hasNoPassword && <NewPassword />}
      <Checkbox checked={hasNoPassword} onChange={setHasNoPassword}>
        Only a certificate with this name can log in
      </Checkbox>
    </Dialog>
  );
}

export function AddRoleDialog() {
  const add = async (form: Form) => {
    await change("role/add", { name: newName(form) });
    return `Added ${form("name")}.`;
  };
  return (
    <Dialog title="Add a role" verb="Add" run={add}>
      <Field label="Name" name="name" />
    </Dialog>
  );
}

export function PasswordDialog({ name }: { name: string }) {
  const run = async (form: Form) => {
    await change("user/changepw", { name, password: newPassword(form) });
    return "The password is changed.";
  };
  return (
    <Dialog title={`Change the password of ${name}`} verb="Change" run={run}>
      <p>
        All sessions of this user end. A user who was added without a password does not get one.
      </p>
      <NewPassword />
    </Dialog>
  );
}

export function DeleteUserDialog({ name }: { name: string }) {
  const run = () => change("user/delete", { name }).then(() => `Deleted ${name}.`);
  return (
    <Confirm
      title={`Delete the user ${name}?`}
      verb="Delete"
      guard="dialog"
      load={(signal) => rolesOf(name, signal)}
      run={run}
    >
      {(roles) => (
        <p>
          Clients that use this name lose their access at once. Its roles:{" "}
          {roles.join(", ") || "none"}.
        </p>
      )}
    </Confirm>
  );
}

export function DeleteRoleDialog({ role }: { role: string }) {
  const run = () => change("role/delete", { role }).then(() => `Deleted ${role}.`);
  return (
    <Confirm
      title={`Delete the role ${role}?`}
      verb="Delete"
      guard="dialog"
      load={(signal) => permissionsOf(role, signal)}
      run={run}
    >
      {(permissions) => (
        <p>
          Its users lose its permissions at once: {permissions.map(describe).join("; ") || "none"}.
        </p>
      )}
    </Confirm>
  );
}

export function GrantRoleDialog({ user, roles }: { user: string; roles: string[] }) {
  const run = async (form: Form) => {
    await change("user/grant", { user, role: form("role") });
    return `${user} has the role ${form("role")}.`;
  };
  return (
    <Dialog title={`Grant a role to ${user}`} verb="Grant" blocked={roles.length === 0} run={run}>
      <label class="field">
        Role
        <select name="role" required>
          <option value="">Choose a role</option>
          {roles.map((role) => (
            <option value={role}>{role}</option>
          ))}
        </select>
      </label>
    </Dialog>
  );
}

export function GrantPermissionDialog({ role }: { role: string }) {
  const [permType, setAccess] = useState<Access>("READ");
  const [scope, setScope] = useState<"Prefix" | "Key" | "All">("Prefix");
  const run = async (form: Form, signal: AbortSignal) => {
    if (form("key").endsWith("*"))
      throw new Error(
        "An asterisk is no wildcard here. Grant a prefix without it, or write \\x2a for a real asterisk",
      );
    const key = unescape(form("key"));
    const range = scope === "Key" ? { key: toBase64(key) } : rangeOf(key);
    return `${role} has this permission: ${describe(await grant(role, { permType, ...range }, signal))}.`;
  };
  return (
    <Dialog title={`Grant a permission to ${role}`} verb="Grant" run={run}>
      <div class="row">
        <Choice
          name="Access"
          options={Object.entries(ACCESS) as [Access, string][]}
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
