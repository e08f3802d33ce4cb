// Turns authentication on, in a way that cannot lock root out.

import { useState } from "preact/hooks";
import { change, listUsers, rolesOf } from "../../api/access";
import { call, isProxied, needsLogin, token } from "../../api/transport";
import { Loaded, Note } from "../../ui/basics";
import { Checkbox, Dialog, type Form, NewPassword, newPassword } from "../../ui/dialog";
import { plural } from "../../ui/format";
import { useOnce } from "../../ui/query";

/** bcrypt rejects a longer password. */
const MAX_PASSWORD_BYTES = 72;

export function EnableDialog() {
  const users = useOnce(listUsers, []);
  const [isUnderstood, setUnderstood] = useState(false);
  /** The roles that root gets. They outlast an attempt that fails after deleting root. */
  const [roles] = useState(new Set(["root"]));

  const run = async (form: Form, signal: AbortSignal) => {
    const root = { name: "root", password: newPassword(form) };
    if (new Blob([root.password]).size > MAX_PASSWORD_BYTES)
      throw new Error(`A password has at most ${MAX_PASSWORD_BYTES} bytes`);

    // Nobody can check a password while authentication is off, and a root without one could not be
    // given one. So an existing root is created anew.
    const hasRoot = (await listUsers(signal)).includes("root");
    if (hasRoot && !users.data!.includes("root")) {
      users.reload();
      throw new Error("Somebody has added the user root in the meantime, so nothing was done");
    }
    if (hasRoot) for (const role of await rolesOf("root", signal)) roles.add(role);
    try {
      if (hasRoot) await change("user/delete", { name: "root" });
      await change("user/add", root);
      for (const role of roles) await change("user/grant", { user: "root", role });
    } catch (error) {
      throw new Error(
        `Authentication is still off, and root may be missing or lack its roles (${[...roles].join(", ")}). Confirm again to finish. The cause: ${(error as Error).message}`,
      );
    }
    await change("enable", {});

    // `kvctl console` logs in by itself, and never gives a token to the page.
    if (!isProxied()) {
      token.set((await call<{ token: string }>("/v3/auth/authenticate", root)).token);
      needsLogin.value = false;
    }
    return "Authentication is on.";
  };

  return (
    <Dialog
      title="Turn on authentication"
      verb="Turn on"
      danger
      blocked={!users.data || !isUnderstood}
      run={run}
    >
      <Loaded query={users}>
        {(users) => (
          <p>
            Add a user for each of your clients first. The cluster has{" "}
            {plural(users.filter((name) => name !== "root").length, "ordinary user")}.{" "}
            {users.includes("root") ? (
              <b>This replaces the password of root:</b>
            ) : (
              "This creates root, who may do everything:"
            )}
          </p>
        )}
      </Loaded>
      <NewPassword />
      {location.protocol === "http:" && !isProxied() && (
        <Note>This cluster has no TLS, so passwords cross the network in the clear.</Note>
      )}
      {isProxied() && (
        <p>
          Unless its certificate names a user, start <code>kvctl console</code> again afterwards,
          with <code>--user root</code>.
        </p>
      )}
      <Checkbox checked={isUnderstood} onChange={setUnderstood}>
        I know that clients without a user are rejected from now on
      </Checkbox>
    </Dialog>
  );
}
