// Bundles the console into crates/console/bundle, from where cargo embeds it, and the viewer
// for simulated runs into dist/viewer.html.

import { existsSync, mkdirSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";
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

/** Leaves unchanged files alone, so that cargo does not rebuild the binaries for nothing. */
function write(files, directory) {
  const stale = new Set(readdirSync(directory).filter((name) => !name.startsWith(".")));
  for (const [name, plain] of files) {
    const isPage = name === "index.html";
    const [file, content] = isPage ? [name, plain] : [`${name}.gz`, gzipSync(plain, { level: 9 })];
    const path = join(directory, file);
    if (!existsSync(path) || !readFileSync(path).equals(content)) writeFileSync(path, content);
    stale.delete(file);
  }
  for (const file of stale) rmSync(join(directory, file));
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  write(await bundle(), join(root, "../crates/console/bundle"));
  mkdirSync(join(root, "dist"), { recursive: true });
  writeFileSync(join(root, "dist/viewer.html"), await viewer());
}
