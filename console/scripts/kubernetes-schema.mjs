// Derives the names and types of the fields of Kubernetes objects from the `.proto` files that
// Kubernetes publishes in its Go modules. src/values/kubernetes.ts describes the result.

import { createHash } from "node:crypto";
import { existsSync, mkdirSync, renameSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { strFromU8, unzipSync } from "fflate";
import protobuf from "protobufjs";

const VERSION = "v0.38.0";
/** The SHA-256 of each module's archive. */
const MODULES = {
  "k8s.io/api": "45390533b7cc6367088399f46fb3eecbb3220fb8e4f906b59437d501a716eda8",
  "k8s.io/apimachinery": "a6e2980f083c7a811f13feb1ee7bf5ac5b714ef493c1fa57ea43190820469ded",
};

/** Returns the path of the schema. It is cached in `directory`. */
export async function kubernetesSchema(directory) {
  const path = join(directory, `kubernetes-${VERSION}.json`);
  if (!existsSync(path)) {
    const modules = await Promise.all(Object.entries(MODULES).map(download));
    mkdirSync(directory, { recursive: true });
    writeFileSync(`${path}.new`, JSON.stringify(derive(Object.assign({}, ...modules))));
    renameSync(`${path}.new`, path);
  }
  return path;
}

async function download([module, checksum]) {
  const proxy = process.env.GOPROXY?.match(/^https?:[^,|]+/)?.[0] ?? "https://proxy.golang.org";
  const url = `${proxy}/${module}/@v/${VERSION}.zip`;
  const response = await fetch(url);
  if (!response.ok) throw new Error(`cannot download ${url}: status ${response.status}`);
  const archive = new Uint8Array(await response.arrayBuffer());
  if (createHash("sha256").update(archive).digest("hex") !== checksum) {
    throw new Error(`${url} has the wrong checksum`);
  }
  return unzipSync(archive, {
    filter: ({ name }) => /\/(generated\.proto|register\.go)$/.test(name),
  });
}

function derive(files) {
  const root = new protobuf.Root();
  const schema = { packages: {}, messages: {} };
  for (const path of Object.keys(files).filter((path) => path.endsWith(".proto"))) {
    const name = protobuf.parse(strFromU8(files[path]), root, { keepCase: true }).package;
    const registration = strFromU8(files[`${dirname(path)}/register.go`] ?? new Uint8Array());
    const group = registration.match(/const GroupName = "(.*)"/)?.[1];
    const version = name.split(".").at(-1);
    if (group !== undefined) schema.packages[group ? `${group}/${version}` : version] = short(name);
  }
  const visit = (node) => {
    node.nestedArray.forEach(visit);
    if (!(node instanceof protobuf.Type)) return;
    const fields = node.fieldsArray.map((field) => {
      const type = field.resolve().resolvedType?.fullName ?? field.type;
      const rule = field.map ? ["map"] : field.repeated ? ["list"] : [];
      return [field.id, [field.name, short(type), ...rule]];
    });
    schema.messages[short(node.fullName)] = Object.fromEntries(fields);
  };
  visit(root);
  return schema;
}

/** `.k8s.io.api.core.v1.Pod` becomes `core.v1.Pod`. */
function short(name) {
  return name.replace(/^\.?k8s\.io\.(api|apimachinery\.pkg(\.apis)?)\./, "");
}
