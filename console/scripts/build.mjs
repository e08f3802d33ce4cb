// Bundles the console and the viewer for simulated runs.
//
//   build.mjs bundle   writes the console to crates/console/bundle, which is checked in
//   build.mjs check    fails if that bundle is not current
//   build.mjs viewer   writes the viewer to dist/viewer.html

import { mkdirSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { fileURLToPath } from "node:url";
import { build } from "esbuild";
import { gzipSync } from "fflate";
import { kubernetesSchema } from "./kubernetes-schema.mjs";

const root = fileURLToPath(new URL("..", import.meta.url));

/** Returns the content of each file, by name. */
export async function bundle() {
  const { outputFiles, metafile } = await build({
    absWorkingDir: root,
    entryPoints: ["src/main.tsx", "src/style.css", "src/icon.svg"],
    entryNames: "[name]-[hash]",
    alias: { "kubernetes-schema": await kubernetesSchema(join(root, "node_modules/.cache")) },
    loader: { ".svg": "copy" },
    outdir: "bundle",
    format: "esm",
    target: "es2022",
    bundle: true,
    splitting: true,
    minify: true,
    metafile: true,
    write: false,
  });
  const files = new Map(outputFiles.map((file) => [basename(file.path), file.contents]));
  // `{{main}}` becomes the name of that entry point's file. The server fills in `{{mode}}`.
  const named = (entry) => [...files.keys()].find((name) => name.startsWith(`${entry}-`));
  const page = readFileSync(join(root, "src/index.html"), "utf8");
  const index = page.replace(/{{(\w+)}}/g, (text, entry) => named(entry) ?? text);
  return files.set("index.html", Buffer.from(index)).set("licenses.txt", licenses(metafile));
}

/** A script and a style sheet of the viewer as one page, in which `{{data}}` is yet to be filled in. */
export async function viewer(entryPoints = ["viewer/main.tsx", "viewer/style.css"]) {
  const options = { absWorkingDir: root, entryPoints, outdir: "dist", target: "es2022" };
  const { outputFiles } = await build({ ...options, bundle: true, minify: true, write: false });
  const parts = { script: outputFiles[0].text, style: outputFiles[1].text };
  const page = readFileSync(join(root, "viewer/index.html"), "utf8");
  return page.replace(/\/\* (script|style) \*\//g, (_, part) => parts[part]);
}

/** The licence texts of the bundled packages. */
function licenses({ inputs }) {
  const packageOf = (path) => path.match(/^node_modules\/(@[^/]+\/)?[^./][^/]*/)?.[0] ?? [];
  const texts = [...new Set(Object.keys(inputs).flatMap(packageOf))].sort().map((directory) => {
    const file = readdirSync(join(root, directory)).find((name) => /^licen[cs]e/i.test(name));
    const text = readFileSync(join(root, directory, file), "utf8");
    return `${directory.replace("node_modules/", "")}\n\n${text}`;
  });
  texts.push("The field names of Kubernetes objects: The Kubernetes Authors, Apache License 2.0\n");
  return Buffer.from(texts.join(`\n${"-".repeat(80)}\n`));
}

/**
 * The files of the bundle as they are stored. They are the same on every machine, which they would
 * not be with Node's zlib: its output depends on its version and on the processor.
 */
async function storedFiles() {
  const store = ([name, plain]) =>
    name === "index.html" ? [name, plain] : [`${name}.gz`, gzipSync(plain, { level: 9, mtime: 0 })];
  return new Map([...(await bundle())].map(store));
}

/** The names of the files that are missing in `directory`, differ there, or do not belong there. */
function outdated(files, directory) {
  const found = readdirSync(directory).filter((name) => !name.startsWith("."));
  const isCurrent = (name) =>
    found.includes(name) &&
    files.has(name) &&
    readFileSync(join(directory, name)).equals(files.get(name));
  return [...new Set([...files.keys(), ...found])].filter((name) => !isCurrent(name));
}

async function run(command) {
  const directory = join(root, "../crates/console/bundle");
  if (command === "bundle") {
    // Unchanged files are left alone, so that cargo does not rebuild the binaries for nothing.
    const files = await storedFiles();
    for (const name of outdated(files, directory)) {
      if (files.has(name)) writeFileSync(join(directory, name), files.get(name));
      else rmSync(join(directory, name));
    }
  } else if (command === "check") {
    const names = outdated(await storedFiles(), directory);
    if (names.length === 0) return;
    console.error(`crates/console/bundle is not current (${names.join(", ")}): run make console`);
    process.exitCode = 1;
  } else if (command === "viewer") {
    mkdirSync(join(root, "dist"), { recursive: true });
    writeFileSync(join(root, "dist/viewer.html"), await viewer());
  } else {
    throw new Error(`unknown command ${command}`);
  }
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  for (const command of process.argv.slice(2)) await run(command);
}
