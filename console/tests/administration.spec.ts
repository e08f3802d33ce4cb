// Growing a cluster, and turning on authentication.

import { Console, expect, test } from "./console";

test.describe.configure({ mode: "parallel" });

test("a member is added with the command that the page shows", async ({ ui, page, start }) => {
  const cluster = await start({
    members: 1,
    hasUsers: true,
    flags: ["--initial-cluster-token=own"],
  });
  const [client, peer] = cluster.spareUrls();
  await ui.open(`${cluster.url()}/console/#/members`, "root");
  await ui.edit();
  await ui.click("Add a member");
  await ui.submit("Add", { "Peer URL": "10.0.0.4", "Client URL": client }, "http://HOST:PORT");
  await ui.submit("Add", { "Peer URL": "http://10.0.0.4:65536" }, "http://HOST:PORT");
  await ui.submit("Add", { "Peer URL": client }, "needs another port");
  await ui.dialog.getByLabel("Peer URL").fill(peer);
  await ui.click("Add", ui.dialog);
  await expect(ui.dialog).toContainText("Waiting for n2 to start");

  // The command can be shown again after the dialog was closed.
  await ui.click("Close", ui.dialog);
  await expect(ui.card("Membership")).not.toContainText("Promote");
  await ui.click("Start");
  await expect(ui.dialog.getByLabel("Client URL")).toHaveValue(client);
  await ui.click("Show the command", ui.dialog);
  const [program, ...flags] = (await ui.dialog.getByLabel("Command").textContent())!.split(
    /[\s\\]+/,
  );
  cluster.spawn(program, flags, "n2");
  await expect(ui.dialog).toContainText("n2 has caught up");

  const learner = await page.context().newPage();
  await learner.goto(`${client}/console/#/leases`);
  await expect(learner.getByText("This member is a learner").first()).toBeVisible();
  await learner.close();

  // A second tab is about to remove the learner, which becomes a voter meanwhile.
  const other = new Console(await page.context().newPage());
  await other.open(`${cluster.url()}/console/#/members`, "root");
  await other.edit();
  await other.click("Remove", other.row(peer));
  await expect(other.dialog).toContainText("The learner stops");
  await ui.submit("Promote to a voter");
  await other.submit("Remove", {}, "This has changed in the meantime");
  await expect(other.dialog).toContainText("The voter stops");
  await other.page.close();

  await ui.go("/");
  await expect(ui.card("Health")).toContainText("2 of 2 voters respond");
});

test("authentication is turned on without locking root out, and off again", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  cluster.kvctl("user", "add", "root", "--no-password");
  cluster.kvctl("role", "add", "audit");
  cluster.kvctl("user", "grant-role", "root", "audit");
  ui.expectsRejections = true;
  await ui.open(`${cluster.url()}/console/#/access`);
  await ui.edit();
  await ui.click("Turn it on");
  await expect(ui.dialog).toContainText("This replaces the password of root");
  await ui.dialog.getByRole("checkbox").check();
  await ui.submit(
    "Turn on",
    { Password: "secret", "Password again": "secrte" },
    "The two passwords differ",
  );
  // The first attempt ends after root has been deleted.
  await page.route("**/auth/user/add", (route) => route.abort(), { times: 1 });
  await ui.submit("Turn on", { "Password again": "secret" }, "Authentication is still off");
  await ui.submit("Turn on");
  await expect(ui.main).not.toContainText("Authentication is off");
  expect(cluster.kvctl("--user=root:secret", "auth", "status").toString()).toContain("true");
  expect(cluster.kvctl("--user=root:secret", "user", "get", "root").toString()).toContain("audit");

  // A window that a page opens gets a copy of its session, as a duplicated tab does.
  const [copy] = await Promise.all([
    page.waitForEvent("popup"),
    page.evaluate(() => void open(location.href)),
  ]);
  await expect(copy.getByRole("button", { name: "Sign out" })).toBeVisible();
  await page.getByRole("button", { name: "Sign out" }).click();
  await expect(copy.getByRole("dialog")).toContainText("Sign in to Balsa");
  await copy.close();

  await expect(ui.dialog).toContainText("Sign in to Balsa");
  cluster.kvctl("--user=root:secret", "auth", "disable");
  await expect(page.getByRole("dialog")).toHaveCount(0);
  await expect(ui.main).toContainText("Authentication is off");
});

test("users and roles stay current, and a grant means what it says", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  await ui.open(`${cluster.url()}/console/#/access`);
  await ui.edit();
  await expect(ui.main).toContainText("No roles");
  cluster.kvctl("role", "add", "app");
  cluster.kvctl("role", "grant-permission", "app", "read", "/a/", "--prefix");
  cluster.kvctl("role", "grant-permission", "app", "read", "/a/*");
  await expect(ui.card("Roles")).toContainText(/Read the prefix \/a\/.*Read the key \/a\/\*/);

  await ui.click("Grant permission");
  await ui.click("Write", ui.dialog);
  await ui.submit("Grant", { Prefix: "/a/*" }, "no wildcard");
  await ui.submit("Grant", { Prefix: "/a/" });
  await expect(ui.card("Roles")).toContainText("Read and write the prefix /a/");

  const name = "a".repeat(300);
  await ui.click("Add user");
  await ui.dialog.getByRole("checkbox").check();
  await ui.submit("Add", { Name: "ann " }, "must not begin or end with a space");
  await ui.submit("Add", { Name: name });
  await ui.click("Grant role");
  await expect(ui.dialog.getByRole("combobox")).toHaveValue("");
  await ui.click("Cancel", ui.dialog);
  const table = page.getByRole("group", { name: "Users" });
  expect(await table.evaluate((table) => table.scrollWidth - table.clientWidth)).toBe(0);

  await ui.click("Delete", ui.card("Users"));
  await expect(ui.dialog).toContainText("Its roles: none");
  cluster.kvctl("user", "grant-role", name, "app");
  await ui.submit("Delete", {}, "This has changed in the meantime");
  await expect(ui.dialog).toContainText("Its roles: app");
  await ui.click("Cancel", ui.dialog);

  await page.getByLabel("Filter by name").fill("nobody");
  await expect(ui.card("Users")).toContainText("No user matches the filter");
});
