// The viewer for simulated runs, with the pages that the simulator writes.

import { spawnSync } from "node:child_process";
import { existsSync, readdirSync } from "node:fs";
import { resolve } from "node:path";
import { pathToFileURL } from "node:url";
import { type Page, expect, test } from "@playwright/test";
import { LONG } from "./cluster";

const SIM = resolve(process.env.BALSA_SIM ?? "../target/release/sim");
const LESSONS = readdirSync("../docs/course").flatMap(
  (it) => it.match(/^([a-z].*)\.md$/)?.[1] ?? [],
);
const WITHOUT_A_RULE = ["election", "replication", "repair", "snapshot", "membership"];

/** Runs the simulator, and opens the page that it has written. */
async function open(page: Page, file: string, ...args: string[]) {
  const { stderr, error } = spawnSync(SIM, args, { encoding: "utf8" });
  expect(existsSync(file), `${error ?? stderr}`).toBe(true);
  page.on("pageerror", (error) => expect(error).toBeUndefined());
  await page.goto(pathToFileURL(file).href);
}

/** Plays to the end, and returns whether a violation is shown. */
async function play(page: Page) {
  await page.getByRole("slider").fill("0");
  await page.getByRole("button", { name: "Play" }).click();
  const advance = async () => {
    await page.clock.runFor(3000);
    return page.getByRole("button", { name: "Forward" }).isDisabled();
  };
  await expect.poll(advance, { intervals: [0], timeout: 120_000 }).toBe(true);
  return (await page.getByRole("status").innerText()).startsWith("Violation");
}

/** Like `play`, without the steps in between. */
async function skipToEnd(page: Page) {
  await page.getByRole("slider").press("End");
  await expect(page.getByRole("button", { name: "Forward" })).toBeDisabled();
  return (await page.getByRole("status").innerText()).startsWith("Violation");
}

for (const lesson of LESSONS) {
  const finish = LONG || lesson === "unsynced-vote" ? play : skipToEnd;

  test(`the lesson ${lesson} reaches its end`, async ({ page }, info) => {
    await page.clock.install();
    await open(page, info.outputPath(`${lesson}.html`), "course", info.outputPath());
    expect(await finish(page)).toBe(false);
    const without = page.getByRole("button", { name: "Without the rule" });
    await expect(without).toHaveCount(WITHOUT_A_RULE.includes(lesson) ? 0 : 1);
    if (WITHOUT_A_RULE.includes(lesson)) return;
    await without.click();
    expect(await finish(page)).toBe(true);
  });
}

test("only the run with the rule explains why Figure 8's entry is not committed", async ({
  page,
}, info) => {
  await open(page, info.outputPath("figure-8.html"), "course", info.outputPath());
  for (const run of ["With the rule", "Without the rule"]) {
    await page.getByRole("button", { name: run }).click();
    await page.getByRole("slider").fill("0");
    await page.getByRole("slider").blur();
    let story = "";
    while (await page.getByRole("button", { name: "Forward" }).isEnabled()) {
      await page.keyboard.press("ArrowRight");
      story += await page.getByRole("status").innerText();
    }
    expect(story.includes("so it is not committed"), run).toBe(run === "With the rule");
  }
});

test("a failing seed leads to its violation", async ({ page }, info) => {
  const file = info.outputPath("seed.html");
  const bug = ["--short", "--bug", "responds-before-sync"];
  await open(page, file, "replay", "1", ...bug, "--html", file);
  await page.getByRole("button", { name: "violation" }).click();
  await expect(page.getByRole("status")).toContainText("Violation");
  await page.keyboard.press("ArrowLeft");
  await expect(page.getByRole("status")).not.toContainText("Violation");
  await expect(page.getByRole("rowheader", { name: "voted for" })).toContainText("term 1");
});

test("a counterexample of the model checker leads to its violation", async ({ page }, info) => {
  const file = info.outputPath("counterexample.html");
  await open(page, file, "explore", "--bug", "vote-before-term", "--html", file);
  await page.getByRole("button", { name: "violation" }).click();
  await expect(page.getByRole("status")).toContainText("one vote per term");
});
