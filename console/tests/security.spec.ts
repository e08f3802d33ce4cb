// Hostile keys and values, users with few rights, and the port of `kvctl console`.

import { LONG } from "./cluster";
import { expect, test } from "./console";

const MARKUP = `"'><img src=//example.com/x onerror=alert(1)><script>alert(2)</script>`;

test("hostile keys and values are shown, and survive an edit and an export", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: 1 });
  const allBytes = String.fromCharCode(...Array(256).keys());
  const small = {
    [`h/${MARKUP.replaceAll("/", "|")}`]: MARKUP,
    "h/\xff\xfe\x00\n%25#&=\\x41": allBytes,
    "h/crlf": "\xef\xbb\xbfone\r\ntwo\\x41\r",
    "h/\xe2\x80\xaegpj.exe": `{"__proto__":{"kind":"${MARKUP.slice(1)}"}}`,
    "h/k8s": "k8s\0\x0a\xff\xff\xff",
    "h/slow.yaml": "- ".repeat(31_990) + ":",
    "h/": "",
  };
  // The page shows only the first 64,000 characters until it is asked for all.
  const size = LONG ? 1_500_000 : 70_000;
  const large = { "h/large": "".padEnd(size, allBytes), "h/long-line": "".padEnd(size, "<b>x") };
  cluster.put(small);
  for (const [key, value] of Object.entries(large)) cluster.put({ [key]: value });
  const all: Record<string, string> = { ...small, ...large };

  await ui.open(cluster.url());
  await ui.edit();
  await ui.go("/keys?prefix=h/");
  await expect(ui.item("\\xff\\xfe\\x00\\x0a%25#&=\\\\x41")).toBeVisible();
  await expect(ui.item("\\xe2\\x80\\xaegpj.exe")).toBeVisible();
  for (const [at, key] of Object.keys(all).sort().entries()) {
    await page.locator("[role=treeitem][aria-level='2']").nth(at).click();
    await expect(page.locator("[role=treeitem][aria-level='2']").nth(at)).toHaveAttribute(
      "aria-selected",
      "true",
    );
    await expect(ui.value).toBeVisible();
    if (all[key] === MARKUP) await expect(ui.value).toHaveText(MARKUP);
    if (key in large) {
      await ui.click(/^Show all /);
      await expect
        .poll(() => ui.value.evaluate((pre) => pre.textContent.length))
        .toBeGreaterThanOrEqual(size);
    }
    const saved = await ui.download(() => ui.click("Download"), Math.min(all[key].length, 1));
    expect(saved.toString("latin1") === all[key]).toBe(true);
    await ui.click("Edit");
    // Typing makes the page read the text area back.
    await ui.dialog.getByLabel("Value").press("Control+End");
    for (const pressed of ["a", "Backspace"]) await page.keyboard.press(pressed);
    const before = cluster.revision();
    await ui.submit("Save");
    expect(cluster.revision()).toBe(before + 1);
  }
  // `toEqual` would print megabytes.
  const isUnchanged = () =>
    JSON.stringify(Object.entries(cluster.getAll("h/")).sort()) ===
    JSON.stringify(Object.entries(all).sort());
  expect(isUnchanged()).toBe(true);

  await ui.go("/search?q=alert");
  await expect(ui.card("2 matches")).toContainText("onerror=alert(1)");
  await ui.go("/feed");
  await expect(ui.main).toContainText("<script>alert(2)");
  await ui.go("/keys?prefix=h/");
  await ui.click("Export");
  const file = await ui.download(() => ui.submit("Export"));
  await ui.click("Delete all");
  await ui.submit("Delete 9 keys");
  await ui.click("Import");
  await ui.chooseFile(file);
  await ui.click("Preview", ui.dialog);
  await ui.submit("Import 9 keys");
  expect(isUnchanged()).toBe(true);
});

test("a user with one prefix works there, and learns nothing about other keys", async ({
  ui,
  page,
  start,
}) => {
  const cluster = await start({ members: LONG ? 3 : 1, hasUsers: true });
  const others = Array.from({ length: 77 }, (_, n) => [`team/hidden/${n}`, "note"]);
  cluster.put({
    "team/a/one": "note",
    "team/a/two": "",
    "hidden/x": "note",
    ...Object.fromEntries(others),
  });
  const lease = cluster.grant(600);
  cluster.kvctl("put", "team/hidden/leased", "", `--lease=${lease}`);
  const responses: Promise<string>[] = [];
  page.on("requestfinished", (request) => {
    if (request.method() === "POST")
      responses.push(
        request
          .response()
          .then((it) => it!.text())
          .catch(() => ""),
      );
  });

  await ui.open(cluster.url(), "ann");
  await expect(ui.main).toContainText("shown only to users with the role root");
  await ui.go("/keys");
  await expect(page.getByRole("treeitem")).toHaveText(["team/2", "a/2", "one", "two"]);
  await ui.go("/search?q=note");
  await expect(ui.card("1 match")).toContainText("Searched all 2 keys");
  await ui.edit();
  await ui.go("/keys?key=team/a/one");
  await ui.click("Edit");
  await ui.submit("Save", { Value: "changed" });
  await page.getByRole("link", { name: "History" }).click();
  await expect(page.locator("ins")).toHaveText("changed");
  await ui.go("/feed?prefix=team/a/");
  await expect(ui.row("Updated")).toContainText("team/a/one");
  await ui.go("/keys?prefix=team/a/");
  await ui.click("Export");
  const file = await ui.download(() => ui.submit("Export"));
  await ui.click("Delete all");
  await ui.submit("Delete 2 keys");
  await ui.click("Import");
  await ui.chooseFile(file);
  await ui.click("Preview", ui.dialog);
  await ui.submit("Import 2 keys");
  await ui.click("New key");
  await ui.submit("Save", { Key: "team/b" }, "permission denied");
  await ui.click("Cancel", ui.dialog);

  // Keys that exist and keys that do not look the same.
  for (const route of [
    "/keys?prefix=team/hidden/",
    "/keys?prefix=absent/",
    "/keys?key=hidden/x",
    "/keys?key=absent",
    "/keys?key=hidden/x&tab=history",
    "/search?q=note&prefix=hidden/",
    "/feed",
    "/leases",
    `/leases?id=${lease}`,
  ]) {
    await ui.go("/access");
    await expect(ui.card("Roles")).toContainText("Read and write the prefix team/a/");
    await ui.go(route);
    await expect(ui.main, route).toContainText("No permission");
  }
  await ui.go("/members");
  await expect(ui.main).toContainText("need the role root");
  const authorization = (await page.evaluate(() => sessionStorage.getItem("token")))!;
  const transfer = { method: "POST", headers: { authorization }, body: '{"to":"1"}' };
  expect(
    (await fetch(`${cluster.url()}/balsa/v1/monitor/transfer-leadership`, transfer)).status,
  ).toBe(403);

  const seen = await Promise.all(responses);
  const keys = seen.flatMap((text) =>
    [...text.matchAll(/"(?:key|next|prefix)":"(.*?)"/g)].map((found) => atob(found[1])),
  );
  expect(keys.filter((key) => key.includes("hidden"))).toEqual([]);
  const withoutHistograms = seen.map((text) => text.replace(/"buckets":\[.*?\]/g, ""));
  const counts = withoutHistograms.flatMap((text) =>
    [...text.matchAll(/"(?:keys|count|examined|remaining)":"(\d+)"/g)].map((found) =>
      Number(found[1]),
    ),
  );
  expect(Math.max(...counts)).toBe(2);
});

test("an edit survives the end of a session", async ({ ui, start }) => {
  const cluster = await start({ members: 1, hasUsers: true });
  await ui.open(cluster.url(), "ann");
  await ui.edit();
  await ui.go("/keys?prefix=team/a/");
  await ui.click("New key");
  await ui.dialog.getByLabel("Value").fill("draft");
  // The page must not see the moment without authentication. Its requests now pass through this
  // process, which is blocked during both commands.
  await ui.page.route("**", (route) => route.continue());
  cluster.kvctl("auth", "disable");
  cluster.kvctl("auth", "enable");
  await expect(ui.dialog).toContainText("Your session has expired");
  await ui.submit("Sign in", { Password: "wrong" }, "the password is wrong");
  await ui.dialog.getByLabel("Password").fill("pw");
  await ui.click("Sign in", ui.dialog);
  await ui.submit("Save");
  expect(cluster.getAll("team/")).toEqual({ "team/a/": "draft" });
});

test("the port of kvctl console is useless without its key", async ({ ui, start }) => {
  const cluster = await start({
    members: 1,
    hasUsers: true,
    hasTls: true,
    flags: ["--enable-grpc-gateway=false"],
  });
  const { origin, hash } = new URL(await cluster.proxy("--read-only"));
  const key = hash.replace("#key=", "");
  const post = async (path: string, key?: string) => {
    const headers: Record<string, string> = key === undefined ? {} : { "balsa-console-key": key };
    return (await fetch(origin + path, { method: "POST", headers, body: '{"key":"YQ=="}' })).status;
  };
  expect(await post("/v3/kv/range", key)).toBe(200);
  for (const wrong of [undefined, "", key.slice(1), "0".repeat(key.length)]) {
    expect(await post("/v3/kv/range", wrong)).toBe(403);
  }
  for (const path of ["/v3/kv/put", "/v3/kv/txn", "/v3/kv/deleterange", "/v3/auth/disable"]) {
    expect(await post(path, key), path).toBe(400);
  }
  const preflight = await fetch(`${origin}/v3/kv/range`, {
    method: "OPTIONS",
    headers: { origin: "http://example.com" },
  });
  expect(preflight.headers.get("access-control-allow-origin")).toBeNull();
  // Only Linux has a second loopback address, on which a wildcard listener would respond.
  if (process.platform === "linux")
    await expect(fetch(origin.replace("127.0.0.1", "127.0.0.2"))).rejects.toThrow();

  ui.expectsRejections = true;
  await ui.open(`${origin}/console/${hash}`);
  expect(ui.page.url()).not.toContain(key);
  await expect(ui.page.getByText("Read-only")).toBeVisible();
  await ui.page.evaluate(() => (location.hash = "key=00"));
  await expect(ui.main).toContainText("This page needs its key");
});

test("flags make the console read-only, or turn it off", async ({ ui, page, start }) => {
  const cluster = await start({ members: 1, flags: ["--console-read-only"] });
  cluster.put({ key: "value" });
  await ui.open(`${cluster.url()}/console/#/keys?key=key`);
  await expect(ui.value).toHaveText("value");
  await expect(page.getByRole("switch")).toHaveCount(0);
  await expect(page.getByRole("button", { name: /Edit|Delete/ })).toHaveCount(0);
  const policy = (await fetch(`${cluster.url()}/console/`)).headers.get("content-security-policy");
  expect(policy).toMatch(/default-src 'none'; script-src 'self';.*frame-ancestors 'none'/);

  const off = await start({ members: 1, flags: ["--enable-console=false"] });
  expect((await fetch(`${off.url()}/console/`)).status).toBe(404);
});
