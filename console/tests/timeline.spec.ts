// The overview shows what happened before it was opened. The long form opens it a minute after the
// leader was killed.

import { setTimeout } from "node:timers/promises";
import type { Timeline } from "../src/api/timeline";
import { LONG } from "./cluster";
import { type Console, expect, test } from "./console";

async function post(url: string, body: object, authorization = "") {
  const response = await fetch(url, {
    method: "POST",
    headers: authorization ? { authorization } : {},
    body: JSON.stringify(body),
  });
  expect(response.status).toBe(200);
  return response.json();
}

/** Calls a member as `root`. */
async function rootAt(url: string) {
  const { token } = await post(`${url}/v3/auth/authenticate`, { name: "root", password: "pw" });
  return (path: string, body = {}) => post(url + path, body, token);
}

/** Moves the pointer across the chart of requests until its legend shows some reads. */
async function findReads(ui: Console) {
  const chart = ui.card("Requests per second");
  await expect(async () => {
    await chart.scrollIntoViewIfNeeded();
    const { x, y, width, height } = (await chart.locator(".u-over").boundingBox())!;
    for (let offset = 1; offset < width; offset += 6) {
      await ui.page.mouse.move(x + offset, y + height / 2);
      if (/Reads (0\.)?0*[1-9]/.test((await chart.textContent())!)) return;
    }
    throw new Error("the chart shows no reads");
  }).toPass({ timeout: 60_000 });
}

/** Waits for an event, which may be beyond the first rows. */
async function findEvent(ui: Console, text: RegExp) {
  const showAll = ui.card("Events").getByRole("button", { name: "Show all" });
  await expect(async () => {
    if (await showAll.isVisible()) await showAll.click();
    await expect(ui.card("Events")).toContainText(text, { timeout: 500 });
  }).toPass({ timeout: 60_000, intervals: [100] });
}

test("a page that is opened after the leader was killed shows the election and its load", async ({
  ui,
  page,
  start,
}) => {
  // Every read and write of keys counts as slow.
  const cluster = await start({ hasUsers: true, flags: ["--warning-apply-duration=1ns"] });
  const leader = cluster.leader();
  const survivor = cluster.names.find((name) => name !== leader)!;
  const atLeader = await rootAt(cluster.url(leader));
  const atSurvivor = await rootAt(cluster.url(survivor));
  const survivorKnows = (): Promise<Timeline> => atSurvivor("/balsa/v1/monitor/timeline");

  // Only the leader serves reads, and they leave no trace in the log.
  const load = async () => {
    await atLeader("/v3/kv/range", { key: btoa("hidden/salaries") });
    await atLeader("/v3/kv/put", { key: btoa("hidden/salaries"), value: "" });
  };
  for (const end = Date.now() + (LONG ? 20_000 : 0); Date.now() < end;) await load();
  await expect(async () => {
    await load();
    const known = await survivorKnows();
    expect(known.load?.some((it) => it.reads_per_second)).toBe(true);
    expect(known.slow_requests?.some((it) => it.key === "hidden/salaries")).toBe(true);
  }).toPass({ timeout: 60_000, intervals: [250] });

  await cluster.kill(leader);
  if (LONG) await setTimeout(60_000);
  const election = new RegExp(`became the leader in term \\d+, replacing ${leader}`);

  // A restricted user sees the election and the load, but no request of others.
  await ui.open(cluster.url(survivor), "ann");
  const token = (await page.evaluate(() => sessionStorage.getItem("token")))!;
  const response = await post(`${cluster.url(survivor)}/balsa/v1/monitor/timeline`, {}, token);
  expect(JSON.stringify(response)).not.toMatch(/hidden|root|slow_requests/);
  await findEvent(ui, election);
  await findReads(ui);
  await expect(ui.card("Slowest requests")).toHaveCount(0);
  if (LONG)
    await page.screenshot({ path: "test-results/screenshots/restricted.png", fullPage: true });

  // The killed member gets its past back from the others.
  cluster.restart(leader);
  await expect(() => rootAt(cluster.url(leader))).toPass();
  await ui.open(cluster.url(leader), "root");
  await expect(ui.card("Slowest requests")).toContainText("hidden/salaries");
  await findEvent(ui, election);
  await findReads(ui);
  await ui.checkAccessibility();
  if (LONG) await page.screenshot({ path: "test-results/screenshots/root.png", fullPage: true });
});
