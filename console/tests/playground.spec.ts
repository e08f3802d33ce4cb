// The playground of `make learn`, as a student uses it.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { resolve } from "node:path";
import { type Locator, type Page, expect, test } from "@playwright/test";
import { Console } from "./console";

const SIM = resolve(process.env.BALSA_SIM ?? "../target/release/sim");
let server: ChildProcess;
let url: string;

test.beforeAll(async () => {
  server = spawn("node", ["scripts/learn.mjs", SIM, "0"], { stdio: ["ignore", "pipe", "inherit"] });
  [url] = String(await once(server.stdout!, "data")).match(/http\S+/)!;
});
test.beforeEach(({ page }) => void page.on("pageerror", (error) => expect(error).toBeUndefined()));
test.afterAll(() => void server.kill());

const button = (page: Page | Locator, name: string) =>
  page.getByRole("button", { name: new RegExp(`^${name}`) });

type Press = (target: Locator) => Promise<void>;
const click: Press = (target) => target.click();
const byKeyboard: Press = async (target) => {
  const { keyboard } = target.page();
  while (!(await target.evaluate((it) => it === document.activeElement)))
    await keyboard.press("Tab");
  await keyboard.press("Enter");
};

/** Performs moves such as "n2 Crash", and lets the messages of each arrive. */
async function perform(page: Page, press: Press, moves: string[]) {
  for (const move of moves) {
    await press(button(page, move.slice(0, 2)));
    const steps = await page.getByRole("slider").getAttribute("max");
    await press(button(page, move.slice(3)));
    await expect(page.getByRole("slider")).not.toHaveAttribute("max", steps!);
    await expect(button(page, "Forward")).toBeDisabled();
  }
}

const CHALLENGES = [
  {
    title: "A vote that is not synced",
    theme: "dark",
    press: click,
    moves: ["n3 Cut off", "n2 Hold", "n1 Fire", "n2 Crash", "n2 Restart", "n2 Cut off", "n3 Fire"],
    harm: "Term 1 has two leaders",
    rescue: "n2 receives from n1 a request for a vote",
  },
  {
    title: "An acknowledgement before the sync",
    theme: "light",
    press: click,
    moves: [
      "n3 Cut off",
      "n2 Hold",
      "n1 Write",
      "n1 Crash",
      "n2 Crash",
      "n2 Restart",
      "n3 Reconnect",
      "n3 Fire",
    ],
    harm: "The acknowledged write x is lost",
    rescue: "n2 receives from n1 entries",
  },
  {
    title: "The election restriction",
    theme: "dark",
    press: byKeyboard,
    moves: ["n3 Cut off", "n1 Write", "n3 Reconnect", "n3 Fire"],
    harm: "the new leader n3 lacks it",
    rescue: "its own log is ahead",
  },
] as const;

for (const { title, theme, press, moves, harm, rescue } of CHALLENGES) {
  test(`a student solves "${title}" (${press.name})`, async ({ page }) => {
    await page.emulateMedia({ colorScheme: theme });
    await page.goto(url);
    await press(page.getByRole("link", { name: title }));
    await press(button(page, "Hint 1"));
    await perform(page, press, [...moves]);
    await expect(page.getByRole("status")).toContainText(harm);
    await new Console(page).checkAccessibility();
    await page.screenshot({ path: `test-results/screenshots/playground-${theme}.png` });

    await press(button(page, "Replay with the rule on"));
    await expect(page.getByRole("status")).toContainText(rescue);
    await press(button(page, "Skip to the end"));
    await expect(page.getByText("have done no harm")).toBeVisible();
  });
}

test("a lesson is taken over in the middle, and the URL and undo bring each state back", async ({
  page,
}) => {
  const status = page.getByRole("status");
  const message = (name: string) => page.getByRole("group", { name, exact: true });
  await page.goto(`${url}#election`);
  await page.getByRole("slider").fill("2");
  await button(message("vote? from n1 to n3"), "Drop").click();
  await expect(status).toContainText("The network loses");
  await button(message("vote from n2 to n1"), "Deliver").click();
  await expect(status).toContainText("n1 is now leader");

  await expect(page).toHaveURL(/actions=timer1,flow.1,drop13,deliver21,flow&step=/);
  const shown = await page.getByRole("main").textContent();
  await page.reload();
  await expect(page.getByRole("main")).toHaveText(shown!);

  await button(page, "Undo").dblclick();
  await expect(message("vote? from n1 to n3")).toBeVisible();
  await expect(status).toContainText("n2 receives");
  const source = await status.getByRole("link").getAttribute("href");
  await expect(await page.request.get(new URL(source!, url).href)).toBeOK();
});

test("mistakes get a message", async ({ page }) => {
  for (const [hash, message] of [
    ["election?actions=crash1,write1", "Nothing happens: n1 is down."],
    ["election?actions=timer1,fl%", "“fl%” is not an action"],
    ["election?step=x", "the step a number"],
    [`election?actions=${"flow,".repeat(200_000)}`, "This run is too long"],
    ["paxos", "There is no lesson"],
  ]) {
    await page.goto(`${url}#${hash}`);
    await expect(page.getByText(message)).toBeVisible();
  }
  await expect(await page.request.get(url, { headers: { host: "example.com" } })).not.toBeOK();
  await expect(await page.request.get(`${url}docs/..%2fREADME.md`)).not.toBeOK();
});

test("an action shows within 100 ms, after 500 writes on five nodes @long", async ({ page }) => {
  await page.goto(`${url}#figure-8?actions=${"write1,flow,".repeat(500)}`);
  const times = [];
  for (let round = 0; round < 21; round++) {
    await button(page, "Skip to the end").click();
    const time = button(page, "Write").evaluate(async (write: HTMLElement) => {
      const start = performance.now();
      write.click();
      do await new Promise(requestAnimationFrame);
      while (!document.querySelector('[data-kind="request"]'));
      return performance.now() - start;
    });
    times.push(Math.round(await time));
  }
  console.log(`milliseconds: ${times.sort((a, b) => a - b)}`);
  expect(times[10]).toBeLessThan(100);
});
