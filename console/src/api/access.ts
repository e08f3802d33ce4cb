// The calls for users, roles and permissions.

import { fromBase64, label, prefixEnd } from "./bytes";
import { write } from "./store";
import { call } from "./transport";

export const ACCESS = { READ: "Read", WRITE: "Write", READWRITE: "Read and write" };

export type Access = keyof typeof ACCESS;

/** As in the gateway's JSON, which omits `READ`. */
export interface Permission {
  permType?: Access;
  key?: string;
  range_end?: string;
}

type Lists = { users?: string[]; roles?: string[]; perm?: Permission[] };

const ask = (path: string, request: object, signal: AbortSignal) =>
  call<Lists>(`/v3/auth/${path}`, request, { signal });

export const change = (path: string, request: object) => write(`/v3/auth/${path}`, request);

export const listUsers = async (signal: AbortSignal) =>
  (await ask("user/list", {}, signal)).users ?? [];
export const listRoles = async (signal: AbortSignal) =>
  (await ask("role/list", {}, signal)).roles ?? [];
export const rolesOf = async (name: string, signal: AbortSignal) =>
  (await ask("user/get", { name }, signal)).roles ?? [];
export const permissionsOf = async (role: string, signal: AbortSignal) =>
  (await ask("role/get", { role }, signal)).perm ?? [];

/** Grants a permission. The API replaces what the role has on the same keys, so this adds that to it. */
export async function grant(role: string, permission: Permission, signal: AbortSignal) {
  const isSame = (other: Permission) =>
    other.key === permission.key && other.range_end === permission.range_end;
  const earlier = (await permissionsOf(role, signal)).find(isSame);
  const isWidened = earlier && (earlier.permType ?? "READ") !== permission.permType;
  const perm: Permission = isWidened ? { ...permission, permType: "READWRITE" } : permission;
  await change("role/grant", { name: role, perm });
  return perm;
}

/** The keys of a permission, in words. */
export function keysOf({ key, range_end }: Permission): string {
  const [start, end] = [fromBase64(key), fromBase64(range_end)];
  if (!end) return `the key ${label(start)}`;
  if (start <= "\0" && end === "\0") return "all keys";
  if (end === prefixEnd(start)) return `the prefix ${label(start)}`;
  return `the keys from ${label(start)}${end === "\0" ? " on" : ` to before ${label(end)}`}`;
}

export const describe = (permission: Permission) =>
  `${ACCESS[permission.permType ?? "READ"]} ${keysOf(permission)}`;
