// Members fail while the page is open.

import { readFileSync } from "node:fs";
import { REMEDIES } from "../src/ui/remedies";
import { Sandbox } from "./cluster";
import { expect, test } from "./console";

test("the page follows the loss of the leader, of the quorum and of the connected member", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start();
  cluster.put({ key: "value" });
  const leader = cluster.leader();
  const [own, other] = cluster.names.filter((name) => name !== leader);
  ui.expectsRejections = true;
  await ui.open(cluster.url(own));
  await expect(ui.card("Health")).toContainText("Healthy");

  await cluster.kill(leader);
  await expect(ui.card("Health")).toContainText("Degraded");
  await expect(ui.card("Health")).toContainText(`${leader} is not responding`);
  await expect(ui.card("Members").locator(ui.row("Leader"))).toContainText(
    new RegExp(`${own}|${other}`),
  );

  await ui.go("/keys?key=key");
  await ui.edit();
  await ui.click("Edit");
  await cluster.kill(other);
  await expect(page.getByText("may be out of date")).toBeVisible();
  await ui.submit("Save", { Value: "lost" }, "no leader, so nothing was done");
  await ui.click("Cancel", ui.dialog);
  await ui.go("/");
  await expect(ui.card("Health")).toContainText("No quorum");
  await page.getByText("How to fix this").first().click();
  await expect(page.getByText("--force-new-cluster")).toBeVisible();
  await expect(ui.main).toContainText("may be out of date");
  await ui.checkAccessibility();
  await page.screenshot({ path: test.info().outputPath("no-quorum.png") });
  await ui.go("/keys?key=key");
  await expect(ui.value).toHaveText("value");
  await ui.edit();
  await expect(page.getByRole("button", { name: "Edit", exact: true })).toBeDisabled();
  await ui.go("/leases");
  await expect(ui.main).toContainText("No quorum");
  cluster.restart(leader);
  await expect(ui.main).toContainText("No leases");

  cluster.restart(other);
  await ui.go("/feed");
  await expect(ui.row("Created")).toBeVisible();
  await cluster.kill(own);
  await expect(ui.main).toContainText("No connection");
  await expect(page.getByRole("link", { name: other })).toHaveAttribute(
    "href",
    `${cluster.url(other)}/console/#/feed`,
  );
  await expect(() => cluster.put({ meanwhile: "" })).toPass();
  cluster.restart(own);
  await expect(ui.row("Created").first()).toContainText("meanwhile");
  await expect(ui.row("Created")).toHaveCount(2);
});

test("a member that restarts alone says what it waits for", async ({ ui, start }) => {
  const cluster = await start({ members: 2 });
  for (const name of cluster.names) await cluster.kill(name);
  cluster.restart("n1");
  ui.expectsRejections = true;
  await expect(() => fetch(`${cluster.url()}/livez`)).toPass();
  const opened = ui.open(cluster.url());
  await expect(ui.main).toContainText("This member is starting");
  await expect(ui.main).toContainText("waiting for a leader");

  cluster.restart("n2");
  await opened;
  await expect(ui.card("Health")).toContainText("Healthy");
});

test("kvctl console moves to another member", async ({ ui, start }) => {
  const cluster = await start({ hasTls: true });
  ui.expectsRejections = true;
  await ui.open(await cluster.proxy());
  const own = (await ui.row("this one").textContent())!.slice(0, 2);
  await cluster.kill(own);
  await expect(ui.card("Health")).toContainText(`${own} is not responding`);
  await cluster.kill(own === "n2" ? "n1" : "n2");
  await expect(ui.card("Health")).toContainText("No quorum");
});

test("a member that lacks CPU time is named until it recovers", async ({ ui, start }) => {
  const cluster = await start();
  await ui.open(cluster.url("n1"));

  const release = cluster.throttle("n2");
  await expect(ui.card("Health")).toContainText(
    /n2 waits \d+ ms for a CPU, and takes [\d.]+ m?s to hear from a majority; the others take [\d.]+ ms/,
  );

  release();
  await expect(ui.card("Health")).toContainText("Healthy");
});

test("a member without room is named, although the cluster takes puts", async ({ ui, start }) => {
  const cluster = await start();
  await cluster.kill("n2");
  cluster.restart("n2", `--disk-reserve-bytes=${2 ** 50}`);
  await ui.open(cluster.url("n1"));
  await expect(ui.card("Health")).toContainText("n2 has no room for more data");
  cluster.put({ key: "value" });
});

test("an alarm is explained, and can be cleared", async ({ ui, start }) => {
  const cluster = await start({ members: 1 });
  const { header } = await cluster.post("/v3/maintenance/status", {});
  await cluster.post("/v3/maintenance/alarm", {
    action: "ACTIVATE",
    memberID: header.member_id,
    alarm: "NOSPACE",
  });
  await ui.open(cluster.url());
  await expect(ui.card("Health")).toContainText("NOSPACE alarm, so the cluster rejects puts");
  await expect(ui.card("Health")).toContainText(
    "Deleted keys free their space only with a compaction",
  );
  await expect(ui.card("Events")).toContainText("NOSPACE was raised for n1");
  await ui.go("/members");
  await ui.edit();
  await ui.click("Clear NOSPACE");
  await ui.submit("Clear");
  await ui.go("/");
  await expect(ui.card("Health")).toContainText("Healthy");

  cluster.kvctl("fence");
  await expect(ui.card("Events")).toContainText("The cluster was fenced");
  await expect(ui.card("Events")).not.toContainText("CORRUPT");
});

test("every problem has its remedy in the page", () => {
  const source = (name: string) => readFileSync(`../crates/health/src/${name}.rs`, "utf8");
  const pagesIn = (name: string) => source(name).match(/(?<=")[\w/-]+\.md(#[\w-]+)?(?=")/g)!;
  const pages = [...pagesIn("cluster"), ...pagesIn("member").map((page) => `operations/${page}`)];
  expect([...new Set(pages)].sort()).toEqual(Object.keys(REMEDIES).sort());
});

test("without a quorum, a login and kvctl console say what to do", async ({ ui, page, start }) => {
  const cluster = await start({ members: 3, hasUsers: true });
  const leader = cluster.leader();
  const survivor = cluster.names.find((name) => name !== leader)!;
  ui.expectsRejections = true;
  await ui.open(await cluster.proxy("--command-timeout=3s"));
  for (const name of cluster.names.filter((name) => name !== survivor)) await cluster.kill(name);
  await expect(ui.card("Health")).toContainText("No quorum");
  await expect(ui.card("Members").locator(ui.row(leader))).toContainText("Unreachable");

  // It starts although it cannot log in.
  await ui.visit(await cluster.proxy("--command-timeout=3s"));
  await expect(ui.main).toContainText("No quorum");
  await expect(page.getByText("How to fix this")).toBeVisible();

  await ui.visit(cluster.url(survivor));
  await ui.dialog.getByText("How to fix this").click();
  await expect(ui.dialog).toContainText("balsa inspect");
  cluster.restart(leader);
  await expect(ui.dialog).not.toContainText("No quorum");
  await ui.submit("Sign in", { User: "root", Password: "pw" });
});

test("kvctl console says that its password is outdated, or that it has stopped", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1, hasUsers: true });
  const port = `--port=${cluster.sparePort}`;
  ui.expectsRejections = true;
  await ui.open(await cluster.proxy(port, "--read-only"));
  await expect(page.getByText("Read-only")).toBeVisible();
  await cluster.killLast();
  await expect(ui.main).toContainText("kvctl console has stopped");

  // Only the fragment of the URL changes.
  await page.goto(await cluster.proxy(port, "--user=ann:pw"));
  await expect(page.getByRole("switch", { name: "Editing" })).toBeVisible();
  await ui.go("/keys");
  const { token } = await cluster.post("/v3/auth/authenticate", { name: "root", password: "pw" });
  const body = JSON.stringify({ name: "ann", password: "new" });
  await fetch(`${cluster.url()}/v3/auth/user/changepw`, {
    method: "POST",
    headers: { authorization: token },
    body,
  });
  await expect(ui.main).toContainText("password is no longer accepted");
  await expect(page.getByRole("dialog")).toHaveCount(0);
});

test("a read replica that is down does not endanger the cluster", async ({ ui, page }) => {
  const sandbox = new Sandbox();
  try {
    const port = await sandbox.reservePorts();
    await ui.open(
      await sandbox.link("balsa", ["dev", "--nodes=1", "--read-replicas=2", `--base-port=${port}`]),
    );
    process.kill(Number(readFileSync(`${sandbox.directory}/balsa-dev/r2.pid`, "utf8")), "SIGKILL");
    await expect(ui.card("Health")).toContainText("Replica degraded");
    await expect(ui.card("Health")).toContainText("1 of 1 voter responds");
    await expect(ui.card("Members").locator(ui.row("r2"))).toContainText(
      "Read replica Unreachable",
    );
    await page.screenshot({ path: test.info().outputPath("replica-down.png"), fullPage: true });

    await ui.go("/members");
    await expect(ui.card("Membership")).toContainText("r1");
    await expect(ui.card("Membership")).not.toContainText("Promote");
  } finally {
    await page.close();
    await sandbox.stop();
  }
});
