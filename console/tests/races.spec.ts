// Another client writes, or a member fails, between what the page shows and what the user does.

import { expect, test } from "./console";

test.describe.configure({ mode: "parallel" });

const numbered = (prefix: string, count: number) =>
  Object.fromEntries(Array.from({ length: count }, (_, n) => [`${prefix}${n}`, "v"]));

test("the feed reports exactly its gaps, and is not live while its member hangs", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  const compact = () => cluster.kvctl("compact", "--physical", String(cluster.revision()));
  const live = ui.main.getByText("Live", { exact: true });
  ui.expectsRejections = true;
  await ui.open(`${cluster.url()}/console/#/feed?prefix=quiet/`);
  await expect(live).toBeVisible();

  for (let n = 0; n < 3; n++) cluster.put({ outside: "" });
  const known = `"start_revision":${cluster.revision() + 1}`;
  await page.waitForRequest((request) => !!request.postData()?.includes(known));
  await ui.click("Pause");
  compact();
  cluster.put(numbered("quiet/", 110));
  cluster.put(numbered("quiet/", 110));
  await ui.click("Resume");
  await expect(ui.main).toContainText("220 changes, the last 200 shown");
  await expect(ui.main).not.toContainText("missing");

  await ui.click("Pause");
  for (let n = 0; n < 5; n++) cluster.put({ "quiet/late": "" });
  compact();
  await ui.click("Resume");
  await expect(ui.main).toContainText(
    "Changes may be missing: the revisions 7 to 10 were compacted",
  );
  await expect(ui.main).toContainText("221 changes");

  await expect(live).toBeVisible();
  const wake = cluster.hang("n1");
  await expect(ui.main).toContainText("Connecting");
  wake();
  await expect(live).toBeVisible();

  // The restored cluster has passed the feed's revision by the time that the feed is back.
  cluster.kvctl("snapshot", "save", "before.db");
  cluster.put({ "quiet/undone": "" });
  await expect(ui.main).toContainText("quiet/undone");
  await ui.click("Pause");
  await cluster.restore("n1", "before.db");
  for (let n = 0; n < 3; n++) cluster.put({ "quiet/new": "" });
  await ui.click("Resume");
  await expect(ui.main).toContainText("The history has been replaced");
});

test("a prefix and a lease are deleted only as they were shown, and keys come back", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  cluster.put(numbered("app/", 2));
  await ui.open(`${cluster.url()}/console/#/keys?prefix=app/`);
  await ui.edit();
  await ui.click("Delete all");
  await expect(ui.dialog).toContainText("2 keys");
  cluster.put(numbered("app/more/", 100));
  const [kept, ended] = [cluster.grant(10_700), cluster.grant(600)];
  cluster.kvctl("put", "app/kept", "", `--lease=${kept}`);
  cluster.kvctl("put", "app/ended", "", `--lease=${ended}`);
  await ui.submit("Delete 2 keys", {}, "This has changed in the meantime");
  expect(Object.keys(cluster.getAll("app/"))).toHaveLength(104);
  await ui.submit("Delete 104 keys");

  cluster.kvctl("lease", "revoke", ended);
  cluster.put({ "app/0": "new" });
  await ui.click("Undelete");
  await expect(ui.dialog).toContainText("app/0 and 103 more");
  await ui.click("Preview", ui.dialog);
  await expect(ui.dialog).toContainText("their lease has ended: 1 key");
  await ui.submit("Bring back 102 keys");
  expect(cluster.getAll("app/")).toEqual({
    ...numbered("app/more/", 100),
    "app/0": "new",
    "app/1": "v",
    "app/kept": "",
  });

  await ui.go("/leases");
  await expect(ui.row(kept)).toContainText("2 h 58 min");
  await cluster.post("/v3/lease/grant", { ID: "-5", TTL: 600 });
  const printed = cluster
    .kvctl("lease", "list")
    .toString()
    .split("\n")
    .find((id) => id.endsWith("fb") && id !== kept)!;
  await page.getByRole("link", { name: printed }).click();
  await expect(ui.main).toContainText("No key has this lease");

  await ui.go(`/leases?id=${kept}`);
  await expect(ui.card(`Lease ${kept}`)).toContainText("app/kept");
  await ui.click("Revoke");
  await expect(ui.dialog).toContainText("1 key");
  cluster.kvctl("put", "unseen", "", `--lease=${kept}`);
  await expect(ui.card(`Lease ${kept}`)).toContainText("unseen");
  await ui.submit("Revoke", {}, "This has changed in the meantime");
  await expect(ui.dialog).toContainText("unseen");
  await ui.submit("Revoke");
  expect(cluster.getAll("unseen")).toEqual({});
});

test("the editor tells a conflict from an ended lease and from its own write", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  const lease = cluster.grant(600);
  cluster.kvctl("put", "key", "first", `--lease=${lease}`);
  await ui.open(`${cluster.url()}/console/#/keys?key=key`);
  await ui.edit();

  await ui.click("Edit");
  cluster.kvctl("put", "key", "theirs", `--lease=${lease}`);
  await ui.submit("Save", { Value: "mine" }, "Somebody else changed this key");
  await ui.dialog.getByLabel("Value").pressSequentially("!");
  await expect(ui.dialog.locator("ins")).toHaveText(
    await ui.dialog.getByLabel("Value").inputValue(),
  );
  await page.evaluate(() => void setTimeout(() => location.reload()));
  await expect.poll(() => ui.unloadWarnings).toBe(1);
  await ui.click("Cancel", ui.dialog);
  await expect(ui.value).toHaveText("theirs");

  await ui.click("Edit");
  await expect(ui.dialog.getByLabel("Value")).toHaveValue("theirs");
  cluster.kvctl("lease", "revoke", lease);
  await ui.submit("Save", { Value: "mine" }, /lease has ended.*without a lease/);
  await ui.dialog.getByLabel("Create the key again").check();
  await ui.submit("Save");

  // The write succeeds, but its response is lost.
  await expect(ui.value).toHaveText("mine");
  await ui.click("Edit");
  ui.expectsRejections = true;
  await page.route("**/kv/txn", (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await ui.submit("Save", { Value: "retried" }, "may have taken effect");
  await ui.submit("Save");
  await expect(ui.value).toHaveText("retried");
});

test("a cancelled import says how far it came", async ({ ui, page, start }) => {
  const cluster = await start({ members: 1 });
  const keys = Object.keys(numbered("", 300)).map((key) => ({ key, value: "v" }));
  await ui.open(`${cluster.url()}/console/#/keys`);
  await ui.edit();
  await ui.click("Import");
  await ui.chooseFile(Buffer.from(JSON.stringify({ format: "balsa-export/1", keys })));
  await ui.click("Preview", ui.dialog);
  await expect(ui.dialog).toContainText("300 new");

  await page.route("**/kv/txn", async (route) => {
    await page.keyboard.press("Escape");
    await expect(page.getByRole("dialog")).toHaveCount(0);
    await route.continue();
  });
  await ui.click("Import 300 keys", ui.dialog);
  await expect(page.locator(".toast")).toContainText("Stopped after writing 128 of 300 keys");
  expect(Object.keys(cluster.getAll(""))).toHaveLength(128);
});

test("a page that the server ends early is continued, and a failed search is repeated", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  cluster.put(numbered("dir/", 3));
  await page.route("**/monitor/list", (route) =>
    route.request().postDataJSON().start
      ? route.continue()
      : route.fulfill({ json: { keys: "3", next: btoa("dir/") } }),
  );
  await ui.open(`${cluster.url()}/console/#/keys?prefix=dir/`);
  await expect(ui.card("Directory").locator(".entry")).toHaveText(["0", "1", "2"]);

  ui.expectsRejections = true;
  await page.route("**/monitor/search", (route) => route.abort(), { times: 1 });
  await ui.go("/search?q=dir");
  await ui.click("Try again");
  await expect(ui.card("3 matches")).toBeVisible();
});

test("a search waits for no frame or timer, neither to go on nor to stop", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  await page.clock.install();
  await ui.open(`${cluster.url()}/console/#/search`);
  await page.clock.pauseAt(Date.now() + 60_000);

  // The fifth step never responds.
  let steps = 0;
  const json = { examined: "1", remaining: "1", next: btoa("key") };
  await page.route("**/monitor/search", (route) => ++steps < 5 && route.fulfill({ json }));
  await ui.go("/search?q=text");
  await expect.poll(() => steps).toBe(5);

  const aborted = page.waitForEvent("requestfailed", (request) => request.url().endsWith("search"));
  await ui.click("Stop");
  await aborted;
  await expect(ui.main).toContainText("4 of 5 keys");
  await expect(ui.main.getByRole("button", { name: "Continue" })).toBeVisible();
});

test("an undelete brings back the last values, and a new key is not somebody else's", async ({
  ui,
  start,
}) => {
  const cluster = await start({ members: 1 });
  cluster.put({ "u/a": "a", "u/b": "old", "u/again": "first" });
  cluster.kvctl("del", "u/a");
  const first = cluster.revision();
  cluster.put({ "u/b": "new", "u/c": "c" });
  cluster.kvctl("del", "--prefix", "u/");
  await ui.open(`${cluster.url()}/console/#/keys?prefix=u/`);
  await ui.edit();
  await ui.click("Undelete");
  await ui.dialog.getByRole("combobox").selectOption(String(first));
  await ui.click("Preview", ui.dialog);
  await expect(ui.dialog).toContainText("Bring back 4 keys");
  cluster.put({ "u/again": "second" });
  cluster.kvctl("del", "u/again");
  await ui.submit("Bring back 4 keys");
  await expect(ui.page.locator(".toast")).toContainText("Skipped 1");
  expect(cluster.getAll("u/")).toEqual({ "u/a": "a", "u/b": "new", "u/c": "c" });

  await ui.click("New key");
  await ui.dialog.getByLabel("Key", { exact: true }).fill("u/flag");
  await ui.dialog.getByLabel("Value", { exact: true }).fill("on");
  cluster.kvctl("put", "u/flag", "on", `--lease=${cluster.grant(600)}`);
  await ui.click("Save", ui.dialog);
  await expect(ui.dialog).toContainText("This key already exists");
});
