// Decodes the objects that a Kubernetes API server stores as protobuf, into the form that `kubectl
// get -o json` shows. A value is `k8s\0` and a `runtime.Unknown`, which has the type and the object.

import { type Bytes, escape, slice, toBase64, toText } from "../api/bytes";

export interface Schema {
  /** The protobuf package of each `apiVersion`. */
  packages: Record<string, string>;
  /** The fields of each message, by number. */
  messages: Record<string, Record<number, Field>>;
}

type Field = [name: string, type: string, rule?: "list" | "map"];
type Fields = Record<string, any>;

/** Go's embedded structs, whose fields appear in their parent. */
const INLINED = new Set([
  "deviceConfiguration",
  "ephemeralContainerCommon",
  "handler",
  "ingressRuleValue",
  "localObjectReference",
  "persistentVolumeSource",
  "rule",
  "ruleWithOperations",
  "volumeSource",
]);

/** The messages that are something else in JSON. */
const CONVERTED: Record<string, (fields: Fields) => unknown> = {
  "meta.v1.Time": (time) => dateOf(time)?.replace(/\.\d+/, ""),
  "meta.v1.MicroTime": (time) =>
    dateOf(time)?.replace(
      /\d+Z/,
      `${String(time.nanos ?? 0)
        .padStart(9, "0")
        .slice(0, 6)}Z`,
    ),
  "meta.v1.FieldsV1": (fields) => JSON.parse(toText(atob(fields.Raw ?? "") as Bytes) || "{}"),
  "runtime.RawExtension": ({ raw = "" }) =>
    raw.startsWith("ey") ? JSON.parse(toText(atob(raw) as Bytes)!) : raw,
  "api.resource.Quantity": (quantity) => quantity.string,
  "util.intstr.IntOrString": (value) => (value.type ? (value.strVal ?? "") : value.intVal),
};

/** Objects of Kubernetes nest far less. */
const MAX_DEPTH = 64;

/**
 * Throws if the value is malformed. Of a kind that is not in the schema, only the metadata has names.
 * Unknown fields are named by their numbers.
 */
export function decodeObject(value: Bytes, schema: Schema): Fields {
  const envelope = new Map(fieldsOf(slice(value, 4)));
  const type = new Map(fieldsOf(envelope.get(1) as Bytes));
  const [apiVersion, kind] = [1, 2].map((number) => escape((type.get(number) ?? "") as Bytes));
  const fields = schema.messages[`${schema.packages[apiVersion]}.${kind}`];
  const known = fields ?? { 1: ["metadata", "meta.v1.ObjectMeta"] };
  return { apiVersion, kind, ...decode((envelope.get(2) ?? "") as Bytes, known, schema, 0) };
}

function decode(message: Bytes, fields: Record<number, Field>, schema: Schema, depth: number) {
  if (depth > MAX_DEPTH) throw new Error("the message is nested too deeply");
  // Keys of maps are hostile input too, and `__proto__` must be an ordinary one.
  const object: Fields = Object.create(null);
  for (const [number, raw] of fieldsOf(message)) {
    const [name, type, rule] = fields[number] ?? [`field ${number}`, "unknown", "list"];
    if (rule === "map") {
      const entry = decode(
        raw as Bytes,
        { 1: ["key", "string"], 2: ["value", type] },
        schema,
        depth + 1,
      );
      (object[name] ??= Object.create(null))[entry.key ?? ""] = entry.value ?? "";
      continue;
    }
    const value = convert(raw, type, schema, depth + 1);
    if (rule === "list") (object[name] ??= []).push(value);
    else if (INLINED.has(name) && typeof value === "object") Object.assign(object, value);
    // Protobuf has every string and time, where JSON omits the empty ones.
    else if (value !== "" && value !== undefined) object[name] = value;
  }
  return object;
}

function convert(raw: Bytes | bigint, type: string, schema: Schema, depth: number): unknown {
  if (typeof raw === "bigint") {
    const number = BigInt.asIntN(64, raw);
    return type === "bool"
      ? raw !== 0n
      : Number.isSafeInteger(Number(number))
        ? Number(number)
        : String(number);
  }
  if (type === "bytes") return toBase64(raw);
  const fields = schema.messages[type];
  if (!fields) return type === "string" ? (toText(raw) ?? escape(raw)) : escape(raw);
  const message = decode(raw, fields, schema, depth);
  return CONVERTED[type] ? CONVERTED[type](message) : message;
}

function dateOf({ seconds }: Fields) {
  return seconds === undefined ? undefined : new Date(seconds * 1000).toISOString();
}

/** The fields of a message with their numbers: varints as numbers, all others as bytes. */
function* fieldsOf(message: Bytes): Generator<[number, Bytes | bigint]> {
  let at = 0;
  const varint = () => {
    for (let value = 0n, shift = 0n; shift < 70n && at < message.length; shift += 7n) {
      const byte = message.charCodeAt(at++);
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
    throw new Error("invalid varint");
  };
  const take = (length: number) => {
    if (!(at + length <= message.length)) throw new Error("invalid field");
    return slice(message, at, (at += length));
  };
  while (at < message.length) {
    const tag = Number(varint());
    const type = tag & 7;
    yield [
      tag >>> 3,
      type === 0
        ? varint()
        : take(type === 2 ? Number(varint()) : type === 1 ? 8 : type === 5 ? 4 : NaN),
    ];
  }
}
