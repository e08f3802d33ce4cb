// Objects that a real API server has written, compared with what kubectl shows of them.
// ./record-kubernetes makes kubernetes.json.

import { readFileSync } from "node:fs";
import { expect, test } from "./console";

const recorded: { key: string; stored: string; shown: any }[] = JSON.parse(
  readFileSync("tests/kubernetes.json", "utf8"),
);

/** Protobuf cannot tell a missing field from an empty one. */
function withoutEmpty(value: any): any {
  if (Array.isArray(value)) return value.length ? value.map(withoutEmpty) : undefined;
  if (!value || typeof value !== "object") return value || undefined;
  const fields = Object.entries(value)
    .map(([name, field]) => [name, withoutEmpty(field)])
    .filter(([, field]) => field !== undefined);
  return fields.length ? Object.fromEntries(fields) : undefined;
}

test("objects look as in kubectl, and secrets and encrypted ones are labelled", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  cluster.put(Object.fromEntries(recorded.map(({ key, stored }) => [key, atob(stored)])));
  await ui.open(cluster.url());
  for (const { key, shown } of recorded) {
    await ui.go(`/keys?key=${key}&as=json`);
    await expect(page.getByRole("heading", { level: 2 })).toContainText(key);
    if (key.endsWith("/encrypted")) {
      await expect(ui.main).toContainText("encrypted this object with aescbc:v1 and the key first");
      continue;
    }
    await expect(ui.main).toContainText(`${shown.kind} ${shown.apiVersion}`);
    if (shown.kind === "Secret") await ui.click("Reveal");
    // The API server derives this from the key's revision.
    delete shown.metadata.resourceVersion;
    expect
      .soft(withoutEmpty(JSON.parse((await ui.value.textContent())!)), key)
      .toEqual(withoutEmpty(shown));
  }
});
