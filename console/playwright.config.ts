// The tests drive the system's browsers against real members; see docs/console.md.

import { existsSync } from "node:fs";
import { type Project, defineConfig } from "@playwright/test";
import { LONG } from "./tests/cluster";

const executablePath =
  process.env.CHROMIUM ??
  ["/usr/bin/google-chrome", "/usr/bin/chromium", "/usr/bin/chromium-browser"].find(existsSync);

const chromium: Project = {
  name: "chromium",
  use: { launchOptions: { executablePath, args: ["--no-proxy-server"] } },
};

/**
 * Browsers differ in how they read and save files. This channel drives a stock Firefox. Playwright
 * stays at 1.64, because later releases send a command that Firefox ESR 153 does not know.
 */
const firefox: Project = {
  name: "firefox",
  grep: /import|export/,
  use: {
    browserName: "firefox",
    channel: "moz-firefox",
    launchOptions: { executablePath: process.env.FIREFOX ?? "/usr/bin/firefox-esr" },
  },
};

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
    viewport: { width: 1360, height: 860 },
    actionTimeout: 60_000,
    screenshot: "only-on-failure",
  },
  projects: LONG ? [chromium, firefox] : [chromium],
});
