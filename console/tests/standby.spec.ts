// A standby follows the archive of another cluster.

import { join } from "node:path";
import { expect, test } from "./console";

test("a standby shows its state and its keys, and no edits", async ({ ui, page, start }) => {
  const source = await start({ members: 1 });
  const archive = join(source.directory, "archive");
  const snapshot = join(source.directory, "snapshot.db");
  source.put({ key: "old" });
  source.startKvctl("backup", "record", archive);
  await expect(() => source.kvctl("backup", "download", archive, snapshot)).toPass();
  const standby = await start({ members: 1, standbyFrom: snapshot });
  await ui.open(standby.url());
  await expect(ui.main).toContainText("This cluster is a standby");
  await expect(ui.card("Health")).toContainText("Not following");

  source.put({ key: "new" });
  standby.startKvctl("standby", "follow", archive);
  await expect(ui.card("Health")).toContainText("Healthy standby");
  await expect(ui.card("Health")).toContainText(`Revision${source.revision()}`);
  standby.kvctl("standby", "verify", `--source-endpoints=${source.url()}`);
  await expect(ui.card("Standby")).toContainText(/Behind the source\d+ s/);
  await expect(ui.card("Standby")).toContainText(`Last verified revision${source.revision()}`);

  await ui.go("/keys?key=key");
  await expect(ui.value).toHaveText("new");
  await ui.edit();
  await expect(page.getByRole("button", { name: "Edit", exact: true })).toBeDisabled();

  // `kvctl console` must mark its calls too.
  await page.goto("about:blank");
  await ui.open(await standby.proxy());
  await ui.go("/keys?key=key");
  await expect(ui.value).toHaveText("new");
});
