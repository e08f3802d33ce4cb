// Keys and values are arbitrary bytes. Here they are strings with one character per byte, which
// compare in the store's order and can be keys of a Map. They must be converted for display.

export type Bytes = string & { readonly bytes: unique symbol };

export const EMPTY = "" as Bytes;

export const fromBase64 = (text = "") => atob(text) as Bytes;
export const toBase64 = (bytes: Bytes) => btoa(bytes);
export const slice = (bytes: Bytes, start: number, end?: number) =>
  bytes.slice(start, end) as Bytes;
export const concat = (...parts: Bytes[]) => parts.join("") as Bytes;

export function toArray(bytes: Bytes): Uint8Array<ArrayBuffer> {
  const array = new Uint8Array(bytes.length);
  for (let i = 0; i < bytes.length; i++) array[i] = bytes.charCodeAt(i);
  return array;
}

export function fromArray(array: Uint8Array): Bytes {
  let bytes = "";
  // A call can take only so many arguments.
  for (let i = 0; i < array.length; i += 8192) {
    bytes += Reflect.apply(String.fromCharCode, null, array.subarray(i, i + 8192));
  }
  return bytes as Bytes;
}

export const fromText = (text: string) => fromArray(new TextEncoder().encode(text));

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** The text, or `undefined` if the bytes are not UTF-8. */
export function toText(bytes: Bytes): string | undefined {
  try {
    return decoder.decode(toArray(bytes));
  } catch {
    return undefined;
  }
}

/** Characters that are invisible, or that reorder or break the text around them. */
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/u;

/**
 * The text, if it can be shown as it is and survives a text area, which turns every `\r` into `\n`.
 */
export function toPlainText(bytes: Bytes): string | undefined {
  const text = toText(bytes);
  // U+200D joins emoji.
  return text === undefined || INVISIBLE.test(text.replace(/[\n\t\u200d]/g, "")) ? undefined : text;
}

/** A possible UTF-8 sequence, or a byte that is not printable ASCII, or a backslash. */
const SPECIAL =
  /[\xc2-\xdf][\x80-\xbf]|\xe0[\xa0-\xbf][\x80-\xbf]|\xed[\x80-\x9f][\x80-\xbf]|[\xe1-\xec\xee\xef][\x80-\xbf]{2}|(?:\xf0[\x90-\xbf]|[\xf1-\xf3][\x80-\xbf]|\xf4[\x80-\x8f])[\x80-\xbf]{2}|[^ -[\]-~]/g;

const hexOf = (byte: string) => byte.charCodeAt(0).toString(16).padStart(2, "0");

/** Text for any bytes: what is not visible UTF-8 becomes `\xNN`, and a backslash is doubled. */
export function escape(bytes: Bytes, { keepLines = false } = {}): string {
  return bytes.replace(SPECIAL, (found) => {
    if (found === "\\") return "\\\\";
    if (keepLines && found === "\n") return found;
    const text = found.length > 1 ? toText(found as Bytes) : undefined;
    return text && !INVISIBLE.test(text)
      ? text
      : found.replace(/[^]/g, (byte) => `\\x${hexOf(byte)}`);
  });
}

/** The inverse of `escape`. A backslash that begins no escape stands for itself. */
export function unescape(text: string): Bytes {
  const byteOf = (_: string, hex?: string) => (hex ? String.fromCharCode(parseInt(hex, 16)) : "\\");
  return fromText(text).replace(/\\(?:\\|x([0-9a-fA-F]{2}))/g, byteOf) as Bytes;
}

/** Like `escape`, but the middle of a long key is left out. */
export function label(bytes: Bytes, max = 200): string {
  if (bytes.length <= max) return escape(bytes);
  return `${escape(slice(bytes, 0, max - 20))}…${escape(slice(bytes, -20))}`;
}

/** Lines of 16 bytes in hexadecimal. */
export function toHex(bytes: Bytes): string {
  return bytes.replace(/[^]/g, (byte, at) => hexOf(byte) + (at % 16 === 15 ? "\n" : " ")).trimEnd();
}

export function fromHex(text: string): Bytes {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) {
    throw new Error("Hex needs two digits, 0 to 9 or a to f, for each byte.");
  }
  return digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16))) as Bytes;
}

/** The exclusive end of the keys with a prefix, as in etcd: `\0` means that there is none. */
export function prefixEnd(prefix: Bytes): Bytes {
  let last = prefix.length - 1;
  while (last >= 0 && prefix[last] === "\xff") last--;
  if (last < 0) return "\0" as Bytes;
  return (prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1)) as Bytes;
}

/** The directory of a key: its prefix through the last `/`. */
export const directoryOf = (key: Bytes) => slice(key, 0, key.lastIndexOf("/") + 1);
