// Every view of `balsa dev --demo`, in both themes and at the width of a phone. The short form checks
// each view in one of these looks. The long form checks all, and saves screenshots in test-results;
// `make screenshots` copies those of the README.

import { LONG, Sandbox } from "./cluster";
import { expect, test } from "./console";

/** Each view's URL, and a text that shows that it has loaded. */
const VIEWS = {
  keys: ["/keys?prefix=/config/", "checkout/"],
  value: ["/keys?key=/config/checkout/settings.json", "pool_size"],
  kubernetes: ["/keys?key=/registry/pods/shop/cart-7d9f8-1", "nodeName"],
  secret: ["/keys?key=/secrets/cart/database-password&rev=200", "Reveal"],
  history: ["/keys?key=/config/checkout/settings.json&tab=history", "log_level"],
  search: ["/search?q=db.internal", "5 matches"],
  feed: ["/feed?prefix=/jobs/", "Created"],
  leases: ["/leases", "30 s"],
  access: ["/access", "the prefix /jobs/"],
  members: ["/members", "Make leader"],
  overview: ["/", " keys, "],
};

/** With this variable, the demo first runs for that many polls, to fill the charts. */
const WARM_UP_POLLS = Number(process.env.CONSOLE_WARM_UP ?? 0);

let sandbox: Sandbox;
let url: string;
test.beforeAll(async () => {
  sandbox = new Sandbox();
  url = await sandbox.link("balsa", [
    "dev",
    "--demo",
    `--base-port=${await sandbox.reservePorts()}`,
  ]);
});
test.afterAll(() => sandbox.stop());

test("the first page loads at most 150 KB", async ({ ui, page }) => {
  await ui.open(url);
  await expect(ui.card("Most space")).toContainText("keys");
  const bytes = await page.evaluate(() => {
    const entries = ["navigation", "resource"].flatMap((type) =>
      performance.getEntriesByType(type),
    );
    return (entries as PerformanceResourceTiming[]).reduce(
      (sum, entry) => sum + entry.transferSize,
      0,
    );
  });
  console.log(`the first page loads ${bytes} bytes`);
  expect(bytes).toBeGreaterThan(20_000);
  expect(bytes).toBeLessThan(150_000);
});

const LOOKS = [
  ["light", "light", 1360],
  ["dark", "dark", 1360],
  ["phone", "light", 375],
  ["phone-dark", "dark", 375],
] as const;

for (const [index, [look, colorScheme, width]] of LOOKS.entries()) {
  const views = Object.entries(VIEWS).filter((_, at) => LONG || at % LOOKS.length === index);

  test(`the views are accessible and fit: ${look}`, async ({ ui, page }) => {
    await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    await page.setViewportSize({ width, height: 860 });
    await ui.open(url);
    for (let n = 0; n < WARM_UP_POLLS; n++) await page.waitForResponse("**/monitor/members");
    const check = async (name: string) => {
      await ui.checkAccessibility();
      expect
        .soft(await page.evaluate(() => document.documentElement.scrollWidth), name)
        .toBeLessThanOrEqual(width);
      const cutOff = await page
        .locator(".scroll")
        .evaluateAll((all) =>
          all.filter((one) => one.scrollWidth > one.clientWidth).map((one) => one.ariaLabel),
        );
      expect.soft(cutOff, name).toEqual([]);
      if (!LONG) return;
      await page.screenshot({ path: `test-results/screenshots/${name}-${look}.png` });
      await page.screenshot({ path: `test-results/whole/${name}-${look}.png`, fullPage: true });
    };
    for (const [name, [route, text]] of views) {
      await ui.go(route);
      await expect(ui.main).toContainText(text);
      await check(name);
    }
    await ui.edit();
    await ui.go(VIEWS.value[0]);
    await ui.click("Edit");
    await ui.click("Format JSON", ui.dialog);
    await check("editor");
    await ui.click("Cancel", ui.dialog);

    const dialogs = [
      ["undelete", "/keys?prefix=/jobs/", "Undelete", /deletion/],
      ["add-member", "/members", "Add a member", "Peer URL"],
      ["enable", "/access", "Turn it on", "Password again"],
    ] as const;
    for (const [name, route, button, text] of dialogs.filter((_, at) => LONG || at === index)) {
      await ui.go(route);
      await ui.click(button);
      await expect(ui.dialog).toContainText(text);
      await check(name);
      await ui.click("Cancel", ui.dialog);
    }
  });
}
