// Every view has a URL: `#/keys?key=app/name&rev=12`. It is in the fragment, so that keys stay out
// of the logs of proxies. Parameters are bytes, percent-encoded one by one.

import { signal } from "@preact/signals";
import { type Bytes, EMPTY } from "../api/bytes";

type Params = Record<string, string | number | undefined>;

export class Route {
  readonly view: string;
  readonly params: Record<string, Bytes>;

  constructor(hash: string) {
    const [, view = "", query = ""] = hash.match(/^#\/(\w*)\??(.*)$/s) ?? [];
    const byteOf = (_: string, hex: string) => String.fromCharCode(parseInt(hex, 16));
    const pairs = [...query.matchAll(/(\w+)=([^&]*)/g)];
    this.view = view;
    this.params = Object.fromEntries(
      pairs.map(([, name, value]) => [name, value.replace(/%([0-9a-f]{2})/gi, byteOf) as Bytes]),
    );
  }

  bytes(name: string): Bytes {
    return this.params[name] ?? EMPTY;
  }

  /** A positive integer, or else 0. */
  number(name: string): number {
    return /^\d{1,15}$/.test(this.bytes(name)) ? Number(this.params[name]) : 0;
  }

  /** The URL of this view with some parameters changed. */
  with(params: Params): string {
    return link(this.view, { ...this.params, ...params });
  }
}

/** Empty parameters are omitted. */
export function link(view: string, params: Params = {}): string {
  const encode = (byte: string) => `%${byte.charCodeAt(0).toString(16).padStart(2, "0")}`;
  const pairs = Object.entries(params).filter(([, value]) => value);
  const query = pairs.map(
    ([name, value]) => `${name}=${String(value).replace(/[^\w./:~-]/g, encode)}`,
  );
  return `#/${view}${query.length ? "?" : ""}${query.join("&")}`;
}

export const route = signal(new Route(location.hash));

export function go(url: string) {
  location.hash = url;
}
