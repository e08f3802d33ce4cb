// kvctl is tested against the same cases, in crates/cli/src/health.rs.

import { readFileSync } from "node:fs";
import { expect, test } from "@playwright/test";
import { buildSync } from "esbuild";

const SOURCE = `${import.meta.dirname}/../src/views/health.ts`;
const cases = JSON.parse(readFileSync(`${import.meta.dirname}/health.json`, "utf8"));

test("the verdicts are those of kvctl", () => {
  const options = { entryPoints: [SOURCE], bundle: true, globalName: "health" };
  const [bundle] = buildSync({ ...options, write: false }).outputFiles;
  // The module's imports read the page when they are loaded.
  const load = new Function("document", `${bundle.text}; return health`);
  const health: typeof import("../src/views/health") = load({ documentElement: { dataset: {} } });

  for (const { cluster, ...expected } of cases) {
    const { title, tone, problems } = health.diagnose(cluster);
    const states = problems.map((problem) => problem.state);
    expect({ verdict: title, can_serve: tone !== "bad", problems: states }).toEqual(expected);
  }
});
