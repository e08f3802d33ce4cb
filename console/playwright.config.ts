// The tests drive the system's Chromium against real members; see docs/console.md.

import { existsSync } from "node:fs";
import { defineConfig } from "@playwright/test";
import { LONG } from "./tests/cluster";

const executablePath =
  process.env.CHROMIUM ??
  ["/usr/bin/google-chrome", "/usr/bin/chromium", "/usr/bin/chromium-browser"].find(existsSync);

export default defineConfig({
  testDir: "tests",
  forbidOnly: !!process.env.CI,
  grepInvert: LONG ? undefined : /@long/,
  reporter: "list",
  workers: 2,
  // The timeouts only catch hangs.
  timeout: 240_000,
  expect: { timeout: 60_000 },
  use: {
    launchOptions: { executablePath, args: ["--no-proxy-server"] },
    viewport: { width: 1360, height: 860 },
    actionTimeout: 60_000,
    screenshot: "only-on-failure",
  },
});
