// Calls to the JSON gateway of the member that served this page, or to `kvctl console`.

import { signal } from "@preact/signals";

/** What the user can do about an error. */
export type ErrorKind =
  | "login"
  | "link"
  | "proxy-login"
  | "learner"
  | "denied"
  | "not-ready"
  | "no-quorum"
  | "unreachable"
  | "rejected";

/** The gRPC status codes that the console tells apart. */
export const Code = { deadline: 4, denied: 7, exhausted: 8, unavailable: 14, unauthenticated: 16 };

export class ApiError extends Error {
  /** `code` is the gRPC status code, or 0 if there was no response. */
  constructor(
    readonly code: number,
    message: string,
  ) {
    super(message.replace(/^etcdserver: (mvcc: )?/, ""));
  }

  get kind(): ErrorKind {
    if (this.code === 0) return "unreachable";
    if (this.message.startsWith("kvctl: open the link")) return "link";
    if (this.message.startsWith("kvctl cannot log in")) return "proxy-login";
    if (this.message.startsWith("rpc not supported for learner")) return "learner";
    if (this.message.startsWith("the member is not ready")) return "not-ready";
    if (this.code === Code.unauthenticated) return "login";
    if (/^(user name is empty|revision of auth store is old)/.test(this.message)) return "login";
    if (this.code === Code.denied) return "denied";
    return this.code === Code.unavailable || this.code === Code.deadline ? "no-quorum" : "rejected";
  }
}

/** Whether the member or `kvctl console` was started with its flag for a read-only console. */
export const isReadOnly = document.documentElement.dataset.mode !== "read-write";

/** Set when a call fails for lack of a valid token. */
export const needsLogin = signal(false);

/** The token of a login lasts as long as the tab. */
export const token = {
  get: () => sessionStorage.getItem("token"),
  set: (value: string) => sessionStorage.setItem("token", value),
  clear: () => sessionStorage.removeItem("token"),
};

/** A duplicated tab has a copy of the token, and must be signed out too. */
const signOuts = new BroadcastChannel("sign-out");
signOuts.onmessage = ({ data }) => data === token.get() && forgetSession();

export function signOut() {
  signOuts.postMessage(token.get());
  forgetSession();
}

function forgetSession() {
  token.clear();
  location.reload();
}

const proxyKey = () => sessionStorage.getItem("proxy-key") ?? localStorage.getItem("proxy-key");

/** Whether `kvctl console` serves this page. */
export const isProxied = () => proxyKey() !== null;

/**
 * Moves the key of `kvctl console` out of the URL, and returns whether there was one. It is valid
 * only while that process runs.
 */
export function takeProxyKey(): boolean {
  const key = location.hash.match(/^#key=([0-9a-f]+)$/)?.[1];
  if (!key) return false;
  sessionStorage.setItem("proxy-key", key);
  history.replaceState(null, "", "#/");
  return true;
}

export interface CallOptions {
  signal?: AbortSignal;
  /** Without this, a member that has no leader fails the call at once instead of waiting for one. */
  isLocal?: boolean;
}

/** Calls a method with one response. */
export async function call<T>(
  path: string,
  request: object,
  options: CallOptions = {},
): Promise<T> {
  const response = await send(path, [request], options);
  return response.json().catch(() => unreachable(options));
}

/** Calls a method that streams its responses, one per line. */
export async function* stream<T>(path: string, requests: object[], options: CallOptions) {
  const response = await send(path, requests, options);
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  try {
    for (let partial = ""; ;) {
      const { value, done } = await reader.read().catch(() => unreachable(options));
      if (done) return;
      const lines = value.split("\n");
      lines[0] = partial + lines[0];
      partial = lines.pop()!;
      for (const { result, error } of lines.map((line) => JSON.parse(line))) {
        if (error) throw new ApiError(error.code, String(error.message));
        yield result as T;
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

async function send(path: string, requests: object[], options: CallOptions): Promise<Response> {
  const key = proxyKey();
  const authorization = token.get();
  const headers = Object.entries({
    "content-type": "application/json",
    authorization,
    "balsa-console-key": key,
    // Shows that this page has the member's origin, even if a proxy rewrites the host.
    "x-requested-with": "balsa-console",
    // A standby refuses calls without this header. Other clusters ignore it.
    "grpc-metadata-balsa-standby": "true",
    "grpc-metadata-hasleader": options.isLocal ? null : "true",
  }).filter((header): header is [string, string] => header[1] !== null);
  const body = requests.map((request) => JSON.stringify(request)).join("\n");
  const init = { method: "POST", headers, body, signal: options.signal };
  const response = await fetch(`..${path}`, init).catch(() => unreachable(options));
  // New tabs get the key only once it has worked, since any site can link to a wrong one.
  if (response.ok && key) localStorage.setItem("proxy-key", key);
  if (response.ok) return response;
  const other = { code: 2, message: `HTTP status ${response.status}` };
  const rejection = await response.json().catch(() => other);
  const { code, message } = rejection.error ?? rejection;
  const error = new ApiError(code, String(message));
  // A call from before the last login says nothing about the new token.
  if (error.kind === "login" && authorization === token.get()) {
    token.clear();
    needsLogin.value = true;
  }
  throw error;
}

function unreachable({ signal }: CallOptions): never {
  if (signal?.aborted && signal.reason?.name !== "TimeoutError") throw signal.reason;
  throw silence();
}

/** The error for a call that has got no response. */
export function silence() {
  return new ApiError(0, `${isProxied() ? "kvctl console" : "the member"} does not respond`);
}
