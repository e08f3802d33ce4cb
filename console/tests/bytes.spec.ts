// Files and values as people have them keep their bytes, or are refused with the cause.

import { writeFileSync } from "node:fs";
import { expect, test } from "./console";

test.describe.configure({ mode: "parallel" });

const utf8 = (text: string) => Buffer.from(text).toString("latin1");
const exportOf = (keys: object[]) => JSON.stringify({ format: "balsa-export/1", keys });

test("an import is decoded strictly, and says what is wrong with its file", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  cluster.put({ "part/a": "1", "part/b": "2", [utf8("größe")]: "old" });
  await ui.open(`${cluster.url()}/console/#/keys`);
  await ui.edit();
  await ui.click("Import");

  const file = exportOf([{ key: "größe", value: "Ärger" }]);
  const etcdctl = (...args: string[]) => cluster.kvctl("get", "--prefix", "-w=json", ...args);
  for (const [content, message] of [
    [Buffer.from(file, "latin1"), "not in UTF-8"],
    [etcdctl("absent/"), "The file has no keys"],
    [Buffer.from(`\ufeff${file}`, "utf16le"), "PowerShell"],
    [Buffer.from(exportOf([{ key: "a", value: "\ud800" }])), "lacks a valid key or value"],
    [
      Buffer.from('{"format":"balsa-export/1","prefix_base64":"!!","keys":[]}'),
      "prefix is not valid",
    ],
    [Buffer.from(exportOf([{ key: "a", value_base64: "aGVsbG8gd29" }])), "Entry 1 lacks"],
    [Buffer.from('{"kvs":[{"key":"YQ=="},{"key":"Yg==","Value":"YQ=="}]}'), "Entry 2 lacks"],
    [Buffer.from(exportOf([{ key: "a", value: "1", value_base64: "Mg==" }])), "Entry 1 lacks"],
    [Buffer.from('{"kvs":[{"key":"YQ==","key":"Yg=="}]}'), "the same field twice"],
    [etcdctl("part/", "--limit=1"), "--limit has cut it"],
  ] as const) {
    await ui.chooseFile(content);
    await expect(ui.dialog).toContainText(message);
  }

  // Consent to overwrite holds for one file, and a second Enter does not skip the preview.
  await ui.click("Preview", ui.dialog);
  await ui.dialog.getByLabel("Overwrite existing keys").check();
  await ui.chooseFile(Buffer.from(`\ufeff${file}\r\n`));
  await expect(ui.dialog).not.toContainText("--limit");
  await ui.dialog.getByLabel("Into the prefix").press("Enter");
  await expect(ui.dialog.getByLabel("Keys to write")).toBeFocused();
  await page.keyboard.press("Enter");
  await expect(ui.dialog.getByLabel("Overwrite existing keys")).not.toBeChecked();
  await ui.dialog.getByLabel("Overwrite existing keys").check();
  await ui.submit("Import 1 key");
  expect(cluster.getAll("größe")).toEqual({ [utf8("größe")]: utf8("Ärger") });

  ui.expectsRejections = true;
  await ui.click("Import");
  await ui.chooseFile(Buffer.from(exportOf([{ key: "huge", value: "x".repeat(1_572_864) }])));
  await ui.click("Preview", ui.dialog);
  await ui.submit("Import 1 key", {}, "huge is too large");
});

test("editing, searching and the formats agree on what a value says", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  const pem = `-----BEGIN PRIVATE KEY-----\n${"QUJD".repeat(30)}needle${"QUJD".repeat(30)}\n`;
  cluster.put({
    windows: '{\r\n"path": "C:\\\\Users"\r\n}',
    german: utf8("Ärger"),
    pem,
    empty: "",
  });
  cluster.put({ numbers: '{"id":0.12345678901234567891,"n":1}' });
  cluster.put({ numbers: '{"id":0.12345678901234567892,"n":2}' });
  cluster.kvctl("del", "empty");
  await ui.open(`${cluster.url()}/console/#/search`);

  for (const [text, shown] of [
    ["ärger", "Ärger"],
    ["C:\\\\Users", '"C:\\\\Users"'],
    ["needle", "Matches a hidden value"],
  ]) {
    await page.getByLabel("Text to find").fill(text);
    await ui.click("Search");
    await expect(ui.card("1 match")).toContainText(shown);
  }
  expect(await page.content()).not.toContain("QUJD");

  await ui.go("/keys?key=numbers&as=yaml");
  await expect(ui.value).toHaveText("id: 0.12345678901234567892 n: 2");
  await ui.go("/keys?key=empty&tab=history");
  await expect(ui.main).toContainText("The key is deleted. Its value was empty.");

  await ui.edit();
  await ui.go("/keys?key=windows");
  await ui.click("Edit");
  await expect(ui.dialog).toContainText("Lines end with CRLF");
  await ui.dialog.getByLabel("Value").fill("{");
  await expect(ui.dialog).toContainText("The value was JSON, and now it is not");
  await ui.submit("Save", { Value: '{\n"path": "D:\\\\data"\n}' });
  expect(cluster.getAll("windows")).toEqual({ windows: '{\r\n"path": "D:\\\\data"\r\n}' });
});

test("an import and the editor read a file again after it has been corrected", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  cluster.put({ key: "old" });
  const path = test.info().outputPath("file.json");
  const choose = async (content: string) => {
    writeFileSync(path, content);
    const input = ui.dialog.locator("input[type=file]");
    // A browser reports no change if the input has that file already.
    await input.dispatchEvent("click");
    await input.dispatchEvent("cancel");
    await expect(input).toHaveValue("");
    await input.setInputFiles(path);
  };
  await ui.open(`${cluster.url()}/console/#/keys`);
  await ui.edit();
  await ui.click("Import");
  await choose(exportOf([]));
  await expect(ui.dialog).toContainText("The file has no keys");
  await choose(exportOf([{ key: "a", value: "1" }]));
  await expect(ui.dialog).toContainText("The file has 1 key");
  await ui.click("Cancel", ui.dialog);

  await ui.go("/keys?key=key");
  await ui.click("Edit");
  for (const content of ["first", "second"]) {
    await choose(content);
    await expect(page.getByRole("textbox", { name: "Value" })).toHaveValue(content);
  }
});
