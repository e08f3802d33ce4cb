// Hooks that load data for a view. Whatever comes from the cluster is loaded with `useQuery`, which
// keeps it current.

import { signal } from "@preact/signals";
import { useEffect, useMemo, useState } from "preact/hooks";
import { hasLeader, poll } from "../api/cluster";
import { ApiError } from "../api/transport";

/** Neither `data` nor `error` is set while it loads. */
export interface Query<T> {
  data?: T;
  error?: Error;
  /** Loads again. The old result stays meanwhile. */
  reload?: () => void;
}

type Load<T> = (signal: AbortSignal) => Promise<T>;

/**
 * A query pauses for `PAUSE_FACTOR` times as long as it took, within these limits. So an open tab
 * costs a member little, even if a view is expensive.
 */
const MIN_PAUSE_MS = 2000;
const MAX_PAUSE_MS = 30_000;
const PAUSE_FACTOR = 100;

const refreshes = signal(0);

/** When each query of the page last got its result. */
const loadedAt = new Map<object, number>();

/** The age of the oldest result on the page, in seconds. */
export const oldestResult = () => (Date.now() - Math.min(Date.now(), ...loadedAt.values())) / 1000;

/** Loads all views again. They keep their content meanwhile. */
export function refresh() {
  refreshes.value++;
  poll();
}

/**
 * Runs `load` when `inputs` change, and again and again while the page is visible. It also runs at
 * once when the member gains or loses its leader, so that errors clear themselves.
 */
export function useQuery<T>(load: Load<T>, inputs: unknown[]) {
  return useLoader(load, inputs, [refreshes.value, hasLeader.value], "repeated");
}

/** Runs `load` only when `inputs` change. It is for computations, and for what a dialog confirms. */
export function useOnce<T>(load: Load<T>, inputs: unknown[]) {
  return useLoader(load, inputs, [], "once");
}

function useLoader<T>(
  load: Load<T>,
  inputs: unknown[],
  triggers: unknown[],
  mode: "once" | "repeated",
) {
  const id = useMemo(() => ({}), inputs);
  const [state, setState] = useState<Query<T> & { id?: object }>({});
  const [reloads, setReloads] = useState(0);
  const query: Query<T> = state.id === id ? state : {};

  useEffect(() => {
    const controller = new AbortController();
    let timer: ReturnType<typeof setTimeout>;
    const run = async () => {
      const began = Date.now();
      const result: Query<T> = await load(controller.signal).then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      if (controller.signal.aborted) return;
      setState({ id, ...result });

      // Asking again and again would fill the audit log with denials.
      const isDenied = result.error instanceof ApiError && result.error.kind === "denied";
      if (mode === "once" || isDenied) return void loadedAt.delete(id);
      loadedAt.set(id, Date.now());
      const pause = result.error ? 0 : Math.min(PAUSE_FACTOR * (Date.now() - began), MAX_PAUSE_MS);
      timer = setTimeout(runIfVisible, Math.max(pause, MIN_PAUSE_MS));
    };
    const runIfVisible = () =>
      document.hidden ? (timer = setTimeout(runIfVisible, MIN_PAUSE_MS)) : run();
    run();
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [id, reloads, ...triggers]);
  useEffect(() => () => void loadedAt.delete(id), [id]);

  return { ...query, reload: () => setReloads((reloads) => reloads + 1) };
}

interface Page<Item, Cursor> {
  items: Item[];
  next?: Cursor;
}

/** A list that grows by a page with each call of `more`. */
export function usePages<Cursor, P extends Page<unknown, Cursor>>(
  load: (cursor: Cursor, signal: AbortSignal) => Promise<P>,
  first: Cursor,
  inputs: unknown[],
) {
  const list = useMemo(() => ({ pages: 1 }), [first, ...inputs]);
  const query = useQuery(
    async (signal) => {
      let loaded = await load(first, signal);
      for (let page = 1; page < list.pages && loaded.next; page++) {
        const next = await load(loaded.next, signal);
        loaded = { ...next, items: [...loaded.items, ...next.items] };
      }
      return loaded;
    },
    [list],
  );
  const more = () => {
    list.pages++;
    query.reload();
  };
  return { ...query, more };
}
