// The page under test. Every test fails if a script fails, the browser reports an error, or a request
// goes to another origin.

import { mkdirSync, readFileSync, readdirSync, statSync } from "node:fs";
import { resolve } from "node:path";
import { test as base, type Page, expect } from "@playwright/test";
import axe from "axe-core";
import { Cluster, type Setup } from "./cluster";

export { expect };

const DOWNLOADS = resolve(`test-results/downloads-${process.pid}`);

export const test = base.extend<{ ui: Console; start: (setup?: Setup) => Promise<Cluster> }>({
  launchOptions: [
    ({ launchOptions }, use) => use({ ...launchOptions, downloadsPath: DOWNLOADS }),
    { scope: "worker" },
  ],
  ui: async ({ page }, use) => {
    const ui = new Console(page);
    await use(ui);
    expect(ui.faults).toEqual([]);
  },
  start: async ({ page }, use) => {
    const clusters: Cluster[] = [];
    await use(async (setup) => clusters[clusters.push(await Cluster.start(setup)) - 1]);
    // An open page would poll the stopped members, and the browser would report that as an error.
    await page.close();
    for (const cluster of clusters) await cluster.stop();
  },
});

export class Console {
  readonly faults: string[] = [];
  /** Browsers log an error for every failed request, even one that the page expects. */
  expectsRejections = false;
  /** How often the browser has asked before leaving the page. The answer is to stay. */
  unloadWarnings = 0;
  private origin = "";

  constructor(readonly page: Page) {
    page.on("pageerror", (error) => this.faults.push(String(error.stack)));
    page.on("dialog", (dialog) => {
      if (dialog.type() !== "beforeunload")
        return this.faults.push(`a script opened: ${dialog.message()}`);
      this.unloadWarnings++;
      dialog.dismiss();
    });
    page.on("console", (message) => {
      const isExpected =
        this.expectsRejections && message.text().startsWith("Failed to load resource");
      if (message.type() === "error" && !isExpected)
        this.faults.push(`${message.text()} ${message.location().url}`);
    });
    page.on("request", (request) => {
      if (new URL(request.url()).origin !== this.origin)
        this.faults.push(`a request to ${request.url()}`);
    });
  }

  /** Loads a page, without waiting for a view. */
  async visit(url: string) {
    // The page of another member would go on polling that one until it is replaced.
    if (this.origin !== new URL(url).origin) await this.page.goto("about:blank");
    this.origin = new URL(url).origin;
    await this.page.goto(url);
  }

  /** Opens a member's console, or a link of `kvctl console`, and signs in if a user is given. */
  async open(url: string, user?: string) {
    this.expectsRejections ||= user !== undefined;
    await this.visit(url);
    if (user) await this.submit("Sign in", { User: user, Password: "pw" });
    await expect(this.page.getByRole("heading", { level: 1 })).toBeVisible();
  }

  /** Changes the URL, without loading the page again. */
  async go(route: string) {
    await this.page.evaluate((route) => (location.hash = route), route);
  }

  get main() {
    return this.page.getByRole("main");
  }

  get dialog() {
    return this.page.getByRole("dialog").last();
  }

  get value() {
    return this.page.getByRole("group", { name: "Value", exact: true });
  }

  card(name: string | RegExp) {
    return this.page.getByRole("region", { name, exact: true });
  }

  row(text: string | RegExp) {
    return this.page.getByRole("row").filter({ hasText: text });
  }

  item(name: string | RegExp) {
    return this.page.getByRole("treeitem", { name, exact: true });
  }

  click(name: string | RegExp, within = this.main) {
    return within.getByRole("button", { name, exact: true }).click();
  }

  edit() {
    return this.page.getByRole("switch", { name: "Editing" }).check();
  }

  /** Fills in the dialog and submits it. It must close, or else show `rejection`. */
  async submit(
    verb: string | RegExp,
    fields: Record<string, string> = {},
    rejection?: string | RegExp,
  ) {
    for (const [label, text] of Object.entries(fields)) {
      await this.dialog.getByLabel(label, { exact: true }).fill(text);
    }
    await this.click(verb, this.dialog);
    if (rejection) await expect(this.dialog.getByRole("alert")).toContainText(rejection);
    else await expect(this.page.getByRole("dialog")).toHaveCount(0);
  }

  /** Returns the file that an action saves. Firefox has no event for it, so look at the disk. */
  async download(action: () => Promise<unknown>, leastBytes = 1) {
    mkdirSync(DOWNLOADS, { recursive: true });
    const before = readdirSync(DOWNLOADS);
    await action();
    let path = "";
    await expect(() => {
      const added = readdirSync(DOWNLOADS).filter((name) => !before.includes(name));
      expect(added).toEqual([expect.not.stringMatching(/\.(part|crdownload)$/)]);
      path = resolve(DOWNLOADS, added[0]);
      expect(statSync(path).size).toBeGreaterThanOrEqual(leastBytes);
    }).toPass({ timeout: 60_000 });
    return readFileSync(path);
  }

  chooseFile(buffer: Buffer) {
    return this.dialog
      .locator("input[type=file]")
      .setInputFiles({ name: "file.json", mimeType: "application/json", buffer });
  }

  /** Fails on any finding of axe that is serious or critical. */
  async checkAccessibility() {
    await expect(this.page.getByRole("status", { name: "Loading" })).toHaveCount(0);
    // Evaluating is exempt from the content security policy; a script element would not be.
    if (await this.page.evaluate("!window.axe")) await this.page.evaluate(axe.source);
    const { violations } = await this.page.evaluate<axe.AxeResults>(
      "axe.run({ preload: false, resultTypes: ['violations'] })",
    );
    const serious = violations.filter(
      ({ impact }) => impact === "serious" || impact === "critical",
    );
    const findings = serious.map(
      ({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`,
    );
    expect.soft(findings, this.page.url()).toEqual([]);
  }
}
