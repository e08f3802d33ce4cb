// Recognizes what a value is, and renders it as text.

import { type Bytes, escape, slice, toHex, toPlainText, toText } from "../api/bytes";

export type Format = "text" | "json" | "yaml" | "hex";

export const FORMAT_NAMES = { text: "Text", json: "JSON", yaml: "YAML", hex: "Hex" };

/** Deeper JSON is neither indented further nor converted to YAML, which would take too long. */
const MAX_DEPTH = 40;

export interface Inspected {
  value: Bytes;
  /** A few words on what the value is. */
  description: string;
  /** The formats in which it can be shown, the best one first. */
  formats: Format[];
  /** The value as JSON text, if it is JSON or could be decoded. */
  json?: string;
  /** The kind and the metadata of a Kubernetes object. */
  object?: { apiVersion: string; kind: string; metadata?: Record<string, unknown> };
  /** How an API server has encrypted it. */
  encryption?: { provider: string; key: string };
  isSecret: boolean;
}

/** Whether a name suggests a value that should not appear on a screen by accident. */
export function isSecretKey(key: Bytes): boolean {
  return /secret|passw(or)?d|token|credential|private|api[-_]?key|\.key$/i.test(key);
}

export async function inspect(key: Bytes, value: Bytes): Promise<Inspected> {
  const found = await recognize(key, value);
  const hasSecret = /-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----|^kind: "?Secret"?$/m.test(value);
  return {
    ...found,
    value,
    isSecret: isSecretKey(key) || found.object?.kind === "Secret" || hasSecret,
  };
}

async function recognize(key: Bytes, value: Bytes): Promise<Omit<Inspected, "value" | "isSecret">> {
  const encrypted = value.match(/^k8s:enc:(\w{1,32}:v\d):([ -9;-~]{1,100}):/);
  if (encrypted) {
    const encryption = { provider: encrypted[1], key: encrypted[2] };
    return { description: "Encrypted Kubernetes object", formats: ["hex", "text"], encryption };
  }
  if (value.startsWith("k8s\0")) {
    const [{ decodeObject }, schema] = await Promise.all([
      import("./kubernetes"),
      import("kubernetes-schema"),
    ]);
    const object = attempt(() => decodeObject(value, schema.default));
    if (object) return kubernetes(object, JSON.stringify(object), "protobuf");
  }
  const text = toText(value);
  const parsed = text !== undefined && /^\s*[[{]/.test(text) && attempt(() => JSON.parse(text));
  if (parsed) {
    const isObject = typeof parsed.apiVersion === "string" && typeof parsed.kind === "string";
    if (isObject) return kubernetes(parsed, text, "JSON");
    return { description: "JSON", formats: ["json", "yaml", "text", "hex"], json: text };
  }
  if (text === undefined || text.includes("\0"))
    return { description: "Binary", formats: ["hex", "text"] };
  if (/\.ya?ml$/.test(key) || /^(---\n|[\w-]+:( .*)?\n[\w\s-]+:)/.test(text.slice(0, 1000))) {
    return { description: "YAML", formats: ["yaml", "text", "hex"] };
  }
  return { description: value ? "Text" : "Empty", formats: ["text", "hex"] };
}

function kubernetes(object: any, json: string, encoding: string) {
  const formats: Format[] = ["yaml", "json", "text", "hex"];
  return { description: `Kubernetes ${encoding}`, formats, json, object };
}

/** Renders a value. Text and hex stop after `limit` bytes. */
export async function render({ value, json }: Inspected, format: Format, limit = Infinity) {
  const bytes = slice(value, 0, limit);
  if (format === "hex") return hexDump(bytes);
  if (format === "text" || json === undefined) {
    return toPlainText(value)?.slice(0, limit) ?? escape(bytes, { keepLines: true });
  }
  const text = format === "json" ? indentJson(json) : await yamlOf(json);
  // Both formats have these escapes. A control character must not reorder what is shown.
  return text.replace(/[\p{Cf}\x7f-\x9f]/gu, (found) =>
    found.replace(/[^]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`),
  );
}

/** Indents valid JSON without parsing its values, so that large numbers keep their digits. */
export function indentJson(json: string): string {
  let depth = 0;
  const newline = () => "\n" + "  ".repeat(Math.min(depth, MAX_DEPTH));
  return json.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token[0] === '"') return token;
    if (token === ",") return "," + newline();
    if (token === ":") return ": ";
    if (token === "{" || token === "[") return (depth++, token + newline());
    if (token === "}" || token === "]") return (depth--, newline() + token);
    return token.replace(/\s/g, "");
  });
}

/** A number as it was written. A JavaScript number would lose digits. */
class Numeral {
  constructor(readonly text: string) {}
}

async function yamlOf(json: string): Promise<string> {
  const { stringify } = await import("yaml");
  const exact = (_: string, value: unknown, context?: { source?: string }) =>
    typeof value === "number" && context?.source ? new Numeral(context.source) : value;
  const numerals = {
    tag: "!numeral",
    default: true,
    identify: (value: unknown) => value instanceof Numeral,
    resolve: (text: string) => text,
    stringify: ({ value }: { value: unknown }) => (value as Numeral).text,
  };
  const indented = indentJson(json);
  // JSON is YAML too.
  if (indented.includes("\n" + "  ".repeat(MAX_DEPTH))) return indented;
  return stringify(JSON.parse(json, exact), { lineWidth: 0, customTags: [numerals] });
}

function hexDump(bytes: Bytes): string {
  const lines = toHex(bytes).split("\n");
  const line = (hex: string, row: number) => {
    const text = bytes.slice(16 * row, 16 * row + 16).replace(/[^ -~]/g, ".");
    return `${(16 * row).toString(16).padStart(8, "0")}  ${hex.padEnd(47)}  ${text}`;
  };
  return bytes ? lines.map(line).join("\n") : "";
}

/** The result, or `undefined` if the function throws. */
export function attempt<T>(run: () => T): T | undefined {
  try {
    return run();
  } catch {
    return undefined;
  }
}
