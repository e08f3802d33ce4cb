// A store with many keys. `make test-long` sets CONSOLE_KEYS to two million, and measures.

import { readFileSync } from "node:fs";
import type { Cluster } from "./cluster";
import { type Console, expect, test } from "./console";

const KEYS = Number(process.env.CONSOLE_KEYS ?? 0);
const BATCH = KEYS ? 2000 : 200;
/** A step of a search examines 4 MiB, so the few keys of the short form need large values. */
const PADDING = KEYS ? "" : "x".repeat(4500);
/** How long the CPU time of a member is measured. */
const MEASURED_SECONDS = 20;
/** The overview has the member scan its keys now and then. This includes the first scan. */
const OVERVIEW_SECONDS = 180;

const name = (n: number) => String(n).padStart(7, "0");

/** A quarter of the keys are children of `wide/`. The rest are spread over 150 directories. */
async function fill(cluster: Cluster, keys: number) {
  const keyOf = (n: number) =>
    n < keys / 4 ? `wide/${name(n)}` : `deep/${name(n % 150)}/${name(n)}`;
  for (let first = 0; first < keys; first += BATCH) {
    const put = (_: unknown, n: number) => ({
      request_put: { key: btoa(keyOf(first + n)), value: btoa(`value ${first + n}.${PADDING}`) },
    });
    const body = JSON.stringify({
      success: Array.from({ length: Math.min(BATCH, keys - first) }, put),
    });
    const response = await fetch(`${cluster.url()}/v3/kv/txn`, { method: "POST", body });
    expect(await response.text()).toContain("succeeded");
  }
}

/** The median time until a level is on the screen, in milliseconds. */
async function timeToOpen(ui: Console, prefix: string) {
  const times = [];
  for (let round = 0; round < 7; round++) {
    await ui.go("/leases");
    await expect(ui.main).toContainText("No leases");
    times.push(
      await ui.page.evaluate(async (prefix) => {
        const began = performance.now();
        location.hash = `/keys?prefix=${prefix}`;
        const isShown = () =>
          document.querySelector(".entry") &&
          !document.querySelector(".tree")!.textContent.includes("Loading");
        while (!isShown()) await new Promise(requestAnimationFrame);
        return performance.now() - began;
      }, prefix),
    );
  }
  return Math.round(times.sort((a, b) => a - b)[3]);
}

test("levels are paged, and a search can be stopped", async ({ ui, page, browser, start }) => {
  test.setTimeout(20 * 60_000);
  const keys = KEYS || 1000;
  // A key beyond the pages that get loaded.
  const target = keys / 4 - 10;
  const setup = { members: 1, flags: [`--max-txn-ops=${BATCH}`] };
  const cluster = await start(setup);
  await fill(cluster, keys);
  const format = (number: number) => number.toLocaleString("en");

  await ui.open(`${cluster.url()}/console/#/keys`);
  await ui.item(`wide/ ${format(keys / 4)}`).click();
  await ui.item("Show more").click();
  await expect(page.locator("a[role=treeitem][aria-level='2']")).toHaveCount(200);
  await page.getByRole("link", { name: "Next page" }).click();
  await expect(ui.row("0000199")).toBeVisible();
  await page.getByLabel("Go to a key or prefix").fill(`wide/${name(target)}`);
  await page.keyboard.press("Enter");
  await expect(ui.item(name(target))).toHaveAttribute("aria-selected", "true");

  // The second step never responds, so that there is time to stop.
  let steps = 0;
  await page.route("**/monitor/search", (route) => (++steps === 2 ? undefined : route.continue()));
  await ui.go(`/search?q=value%20${target}.`);
  await expect.poll(() => steps).toBe(2);
  await expect(ui.main).toContainText(new RegExp(`[1-9][\\d,]+ of ${format(keys)} keys`));
  await ui.click("Stop");
  await ui.click("Continue");
  await expect(ui.card("1 match")).toContainText(`Searched all ${format(keys)} keys`, {
    timeout: 120_000,
  });
  await page.unrouteAll({ behavior: "ignoreErrors" });
  if (!KEYS) return;

  const levels = ["", "wide/", "deep/", "deep/0000007/"];
  const times = new Map<string, number>();
  for (const level of levels) times.set(level, await timeToOpen(ui, level));
  // The memory that the page's process does not share with others.
  const { processInfo } = await (
    await browser.newBrowserCDPSession()
  ).send("SystemInfo.getProcessInfo");
  const memoryOf = (pid: number) =>
    Number(readFileSync(`/proc/${pid}/status`, "utf8").match(/RssAnon:\s*(\d+)/)![1]) / 1000;
  const memory = Math.max(
    ...processInfo.filter(({ type }) => type === "renderer").map(({ id }) => memoryOf(id)),
  );
  console.log(`the page takes ${memory} MB`);
  expect.soft(memory).toBeLessThan(200);

  const small = await start(setup);
  await fill(small, 1000);
  await page.goto("about:blank");
  await ui.open(small.url());
  for (const level of levels) {
    const base = await timeToOpen(ui, level);
    console.log(`"${level}": ${times.get(level)} ms with ${keys} keys, ${base} ms with 1000`);
    expect.soft(times.get(level)).toBeLessThan(5 * base);
  }
});

test(
  "every page of a large store is quick, and an open tab is cheap",
  { tag: "@long" },
  async ({ ui, page, start }) => {
    test.setTimeout(30 * 60_000);
    const cluster = await start({ members: 1, flags: [`--max-txn-ops=${BATCH}`] });
    await fill(cluster, KEYS || 1000);
    for (let first = 0; first < 10_000; first += 100) {
      await Promise.all(
        Array.from({ length: 100 }, () => cluster.post("/v3/lease/grant", { TTL: 3600 })),
      );
    }
    for (let n = 0; n < 1000; n++) {
      await cluster.post("/v3/auth/user/add", { name: `user${n}`, options: { no_password: true } });
    }
    /** The share of a core that the member uses during the next seconds. */
    const load = async (seconds = MEASURED_SECONDS) => {
      const before = cluster.cpuSeconds("n1");
      await page.waitForTimeout(1000 * seconds);
      return (cluster.cpuSeconds("n1") - before) / seconds;
    };
    // The member first digests the writes.
    await load();
    const idle = await load();

    await ui.open(`${cluster.url()}/console/#/members`);
    for (const [route, text] of [
      ["/keys?prefix=wide/", name(99)],
      [`/keys?key=wide/${name(7)}&tab=history`, "Created"],
      ["/search?q=wide/00000", "100 matches"],
      ["/feed?prefix=wide/", "Live"],
      ["/leases", "10,000 leases"],
      ["/access", "user0"],
      ["/members", "Leader"],
      ["/", "Busiest clients"],
    ]) {
      const began = Date.now();
      await ui.go(route);
      await ui.main.getByText(text).first().waitFor();
      const took = Date.now() - began;
      const cost = (await load(route === "/" ? OVERVIEW_SECONDS : undefined)) - idle;
      console.log(
        `${route}: usable after ${took} ms, costs ${(100 * cost).toFixed(1)} % of a core`,
      );
      expect.soft(took, route).toBeLessThan(2000);
      expect.soft(cost, route).toBeLessThan(0.02);
    }
  },
);
