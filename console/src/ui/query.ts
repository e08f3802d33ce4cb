// Hooks that load data for a view.

import { signal } from "@preact/signals";
import { useEffect, useMemo, useState } from "preact/hooks";
import { hasLeader, poll } from "../api/cluster";

/** Neither `data` nor `error` is set while it loads. */
export interface Query<T> {
  data?: T;
  error?: Error;
}

const refreshes = signal(0);

/** Loads all views again. They keep their content meanwhile. */
export function refresh() {
  refreshes.value++;
  poll();
}

/**
 * Runs `load` when `inputs` change, on a refresh, and `everyMs` after it has ended. A query without
 * a result starts again when the member gains or loses its leader, so that errors clear themselves.
 */
export function useQuery<T>(
  load: (signal: AbortSignal) => Promise<T>,
  inputs: unknown[],
  everyMs = 0,
): Query<T> {
  const id = useMemo(() => ({}), inputs);
  const [state, setState] = useState<Query<T> & { id?: object }>({});
  const [retries, setRetries] = useState(0);
  const query = state.id === id ? state : {};

  useEffect(() => {
    const controller = new AbortController();
    let timer: ReturnType<typeof setTimeout>;
    const run = async () => {
      const loaded = load(controller.signal).then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      const result = await loaded;
      if (controller.signal.aborted) return;
      setState({ id, ...result });
      if (everyMs) later();
    };
    const later = () => (timer = setTimeout(() => (document.hidden ? later() : run()), everyMs));
    run();
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [id, refreshes.value, retries]);

  const [ledBefore, setLedBefore] = useState(hasLeader.value);
  useEffect(() => {
    if (ledBefore !== hasLeader.value && query.data === undefined) setRetries(retries + 1);
    setLedBefore(hasLeader.value);
  }, [hasLeader.value]);
  return query;
}

interface Page<Item, Cursor> {
  items: Item[];
  next?: Cursor;
}

/** A list that grows by a page with each call of `more`. A refresh reloads as many pages. */
export function usePages<Cursor, P extends Page<unknown, Cursor>>(
  load: (cursor: Cursor, signal: AbortSignal) => Promise<P>,
  first: Cursor,
  inputs: unknown[],
) {
  const list = useMemo(() => ({ pages: 1, isBusy: false }), [first, ...inputs]);
  const append = async (loaded: P, signal: AbortSignal): Promise<P> => {
    const page = await load(loaded.next!, signal);
    return { ...page, items: [...loaded.items, ...page.items] };
  };
  const query = useQuery(
    async (signal) => {
      let loaded = await load(first, signal);
      for (let page = 1; page < list.pages && loaded.next; page++)
        loaded = await append(loaded, signal);
      return loaded;
    },
    [list],
  );

  const [grown, setGrown] = useState<Query<P> & { from?: P }>({});
  const current: Query<P> = query.data && grown.from === query.data ? grown : query;
  const more = async () => {
    if (list.isBusy || !current.data?.next) return;
    list.isBusy = true;
    const loaded = append(current.data, new AbortController().signal);
    const result = await loaded.then(
      (data) => ({ data }),
      (error) => ({ error }),
    );
    Object.assign(list, { pages: list.pages + 1, isBusy: false });
    setGrown({ from: query.data, ...result });
  };
  return { ...current, more };
}
