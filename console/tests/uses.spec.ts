// Each use of the console, for each way of reaching it.

import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { Cluster, type Setup } from "./cluster";
import { expect, test } from "./console";

const WAYS: Record<string, Setup> = {
  "without authentication": {},
  "as root": { hasUsers: true },
  "through kvctl console with mutual TLS": { hasUsers: true, hasTls: true },
};

// The ways run side by side, and the tests of each way in order.
test.describe.configure({ mode: "parallel" });

for (const [way, setup] of Object.entries(WAYS)) {
  // The short form runs everything through kvctl, which must forward each call. It also runs the
  // streams directly, as root. Other files connect without a user.
  const unary = { tag: setup.hasTls ? [] : "@long" };
  const streaming = { tag: setup.hasUsers ? [] : "@long" };

  test.describe(way, () => {
    test.describe.configure({ mode: "default" });
    let cluster: Cluster;
    let url: string;
    test.beforeAll(async () => {
      cluster = await Cluster.start(setup);
      url = setup.hasTls ? await cluster.proxy() : cluster.url();
    });
    test.afterAll(() => cluster?.stop());
    test.beforeEach(({ ui }) => ui.open(url, setup.hasUsers && !setup.hasTls ? "root" : undefined));

    test("the overview shows health, load, prefixes and clients", unary, async ({ ui }) => {
      await expect(ui.card("Health")).toContainText("3 of 3 voters respond");
      await expect(ui.card("Members").locator(ui.row("Leader"))).toContainText(cluster.leader());
      // Rates cover only the last seconds, so the writes go on until each card has shown them.
      for (const [card, text] of [
        ["Requests per second", /Writes (0\.)?0*[1-9]/],
        ["Most writes", "busy/"],
        ["Most space", "busy/"],
        ["Busiest clients", "127."],
      ] as const) {
        await expect(async () => {
          cluster.put({ "busy/a": "x".repeat(5000), "busy/b": "y" });
          await expect(ui.card(card)).toContainText(text, { timeout: 300 });
        }).toPass({ intervals: [200] });
      }
    });

    test(
      "the tree opens by mouse and keyboard, and values have formats",
      unary,
      async ({ ui, page }) => {
        const json = '{"port":8080,"id":12345678901234567890}';
        cluster.put({
          "app/db/host": "localhost",
          "app/db/password": "hunter2",
          "app/settings": json,
        });
        await page.getByRole("link", { name: "Keys", exact: true }).click();
        await ui.item("app/ 3").click();
        await expect(ui.item("settings")).toBeVisible();
        for (const key of ["ArrowDown", "ArrowRight"]) await page.keyboard.press(key);
        await expect(ui.item("host")).toBeVisible();
        for (const key of ["ArrowDown", "Enter"]) await page.keyboard.press(key);
        await expect(ui.value).toHaveText("localhost");

        await ui.item("password").click();
        await expect(ui.main).toContainText("This looks like a secret");
        expect(await page.content()).not.toContain("hunter2");
        await ui.click("Reveal");
        await expect(ui.value).toHaveText("hunter2");

        await ui.item("settings").click();
        await expect(ui.value).toHaveText('{ "port": 8080, "id": 12345678901234567890 }');
        await ui.click("YAML");
        await expect(ui.value).toHaveText("port: 8080 id: 12345678901234567890");
        await ui.click("Hex");
        await page.reload();
        await expect(ui.value).toContainText("00000000 7b 22 70 6f");
        await expect(ui.item("settings")).toHaveAttribute("aria-selected", "true");
      },
    );

    test("a search finds keys and values, and hides secrets", unary, async ({ ui, page }) => {
      cluster.put({
        "find/Needle": "",
        "find/b": "a needle here",
        "find/token": "needle-9",
        "find/c": "hay",
      });
      await ui.go("/search");
      await page.getByLabel("Text to find").fill("needle");
      await ui.click("Search");
      await expect(ui.card("3 matches")).toContainText("a needle here");
      await expect(ui.main).not.toContainText("needle-9");
      await page.getByLabel("Also in values").uncheck();
      await ui.click("Search");
      await expect(ui.card("1 match")).toContainText("find/Needle");
    });

    test("history shows differences and past trees, and restores", unary, async ({ ui, page }) => {
      cluster.put({ "past/key": "one\nsame", "past/gone": "x" });
      const first = cluster.revision();
      cluster.put({ "past/key": "two\nsame" });
      cluster.put({ "past/key": "three\nsame" });
      cluster.kvctl("del", "past/", "--prefix");
      await ui.go("/keys?key=past/key&tab=history");
      await expect(ui.row("Deleted")).toBeVisible();
      await page.getByLabel(`Compare to revision ${first + 2}`).click();
      await page.getByLabel(`Compare from revision ${first}`).click();
      await expect(page.locator("del")).toHaveText("one");
      await expect(page.locator("ins")).toHaveText("three");
      await ui.edit();
      await ui.click("Restore", ui.row("Created"));
      await ui.submit("Restore");
      expect(cluster.getAll("past/")).toEqual({ "past/key": "one\nsame" });

      await ui.click("Past revision");
      await expect(page.getByLabel("Revision", { exact: true })).toHaveValue(String(first + 4));
      await page.getByLabel("Revision", { exact: true }).fill(String(first));
      await page.keyboard.press("Enter");
      await expect(ui.item("past/ 2")).toBeVisible();
      await ui.item("gone").click();
      await expect(ui.value).toHaveText("x");
    });

    test("the feed shows each change once, also after a pause", streaming, async ({ ui }) => {
      await ui.go("/feed?prefix=feed/");
      await expect(ui.main).toContainText("Waiting for changes");
      cluster.put({ "feed/a": "1", "feed/b": "22", other: "" });
      await expect(ui.row("feed/b")).toContainText("2 B");
      await ui.click("Pause");
      cluster.kvctl("del", "feed/a");
      await ui.click("Resume");
      await expect(ui.row("Deleted")).toContainText("feed/a");
      await expect(ui.main).toContainText("3 changes");
    });

    test("editing is deliberate, and shows a conflict", unary, async ({ ui, page }) => {
      await ui.go("/keys?prefix=edit/");
      await expect(page.getByRole("button", { name: "New key" })).toBeDisabled();
      await ui.edit();
      await ui.click("New key");
      await ui.submit("Save", { Key: "edit/key", Value: "mine" });
      await expect(ui.value).toHaveText("mine");

      await ui.click("Edit");
      cluster.put({ "edit/key": "theirs", "edit/other": "" });
      await ui.submit("Save", { Value: "mine again" }, "Somebody else changed this key");
      await expect(ui.dialog.locator("del")).toHaveText("theirs");
      expect(cluster.getAll("edit/key")).toEqual({ "edit/key": "theirs" });
      await expect(ui.dialog.getByRole("button", { name: "Save" })).toBeDisabled();
      await ui.dialog.getByLabel("Overwrite their change").check();
      await ui.submit("Save");
      expect(cluster.getAll("edit/key")).toEqual({ "edit/key": "mine again" });

      await expect(ui.value).toHaveText("mine again");
      await ui.click("Delete");
      cluster.put({ "edit/key": "theirs again" });
      await ui.submit("Delete", {}, "This has changed in the meantime");
      await expect(ui.dialog.locator("ins")).toHaveText("theirs again");
      await ui.click("Cancel", ui.dialog);
      await ui.go("/keys?prefix=edit/");
      await ui.click("Delete all");
      await ui.submit("Delete 2 keys");
      expect(cluster.getAll("edit/")).toEqual({});
    });

    test("a prefix is exported, and imported with a preview", unary, async ({ ui }) => {
      const keys = Object.fromEntries(
        Array.from({ length: 100 }, (_, n) => [`from/${n}`, `\xff${n}`]),
      );
      cluster.put(keys);
      cluster.put({ "to/1": "\xff1", "to/2": "different" });
      await ui.go("/keys?prefix=from/");
      await ui.click("Export");
      await expect(ui.dialog).toContainText("100 keys");
      const file = await ui.download(() => ui.submit("Export"));
      await ui.edit();
      await ui.click("Import");
      await ui.chooseFile(file);
      await ui.dialog.getByLabel("Into the prefix").fill("to/");
      await ui.click("Preview", ui.dialog);
      await expect(ui.dialog).toContainText(/98 new\s*1 changed\s*1 unchanged/);
      await ui.dialog.getByLabel("Overwrite existing keys").check();
      cluster.put({ "to/3": "meanwhile" });
      await ui.click("Import 99 keys", ui.dialog);
      await expect(ui.dialog).toContainText("Imported 98 keys. Skipped 1");
      const copied = Object.entries(keys).map(([key, value]) => [key.replace("from", "to"), value]);
      expect(cluster.getAll("to/")).toEqual({ ...Object.fromEntries(copied), "to/3": "meanwhile" });
    });

    test("a leased key keeps its lease, and the lease is revoked", unary, async ({ ui, page }) => {
      const lease = cluster.grant(600);
      cluster.kvctl("put", "leased", "1", `--lease=${lease}`);
      await ui.edit();
      await ui.go("/keys?key=leased");
      await ui.click("Edit");
      await ui.submit("Save", { Value: "2" });
      await ui.go("/leases");
      await page.getByRole("link", { name: lease }).click();
      await expect(page.getByRole("link", { name: "leased" })).toBeVisible();
      await ui.click("Revoke");
      await expect(ui.dialog).toContainText("1 key");
      await ui.submit("Revoke");
      await expect(ui.main).toContainText("There is no such lease");
      expect(cluster.getAll("leased")).toEqual({});
    });

    test(
      "users get roles and permissions, and a rejection has its reason",
      unary,
      async ({ ui }) => {
        await ui.go("/access");
        await ui.edit();
        await ui.click("Add role");
        await ui.submit("Add", { Name: "readers" });
        await ui.click("Grant permission", ui.card("Roles").getByRole("row", { name: "readers" }));
        await ui.submit("Grant", { Prefix: "docs/" });
        await ui.click("Add user");
        await ui.submit("Add", { Name: "bob", Password: "pw", "Password again": "pw" });
        await ui.click("Grant role", ui.row("bob"));
        await ui.dialog.getByRole("combobox").selectOption("readers");
        await ui.submit("Grant");
        expect(cluster.kvctl("user", "get", "bob", "--detail").toString()).toContain(
          "prefix docs/",
        );
        await ui.click("Revoke all access to the prefix docs/ from readers");
        await ui.submit("Revoke");
        expect(cluster.kvctl("role", "get", "readers").toString()).not.toContain("docs/");
        ui.expectsRejections = true;
        await ui.click("Add user");
        await ui.submit(
          "Add",
          { Name: "bob", Password: "pw", "Password again": "pw" },
          "user name already exists",
        );
      },
    );

    test(
      "the leader moves, history is compacted and a backup restores",
      streaming,
      async ({ ui }) => {
        await ui.go("/members");
        await ui.edit();
        // At least one of these moves is forwarded by a follower.
        for (let move = 0; move < 2; move++) {
          const target = cluster.leader() === "n2" ? "n3" : "n2";
          await ui.click(
            "Make leader",
            ui.card("Membership").getByRole("row", { name: new RegExp(`^${target}`) }),
          );
          await ui.submit("Move the leader");
          await expect.poll(() => cluster.leader()).toBe(target);
        }

        cluster.put({ kept: "old" });
        cluster.put({ kept: "new" });
        await ui.click("Compact the history");
        await ui.submit("Compact");
        expect(cluster.kvctl("history", "kept").toString().trim().split("\n")).toHaveLength(1);

        await ui.click("Download a backup");
        writeFileSync(
          join(cluster.directory, "backup.db"),
          await ui.download(() => ui.submit("Download")),
        );
        cluster.balsa("restore", "backup.db", "--data-dir=restored");

        ui.expectsRejections = true;
        await ui.go("/keys?rev=2");
        await expect(ui.main).toContainText("This revision has been compacted");
      },
    );
  });
}
