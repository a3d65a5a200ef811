// Hooks that load data and keep it current.

import { useEffect, useRef, useState } from 'preact/hooks';
import { now } from '../lib/clock';
import { apiUrl, get } from './client';
import { type ApiError, toApiError } from './http';
import { live } from './live';
import type { Parameters, Path, ResponseBody } from './types';

/** The shortest time between two loads of one query, however often the mesh changes. */
const PAUSE_MS = 500;
const RETRY_MS = 2000;

/** The lines of the event stream after which a query is loaded again. */
const TRIGGERS = {
  state: [live.state],
  policy: [live.policyVersion],
  traffic: [live.traffic],
  always: [live.state, live.traffic],
  never: [],
};
export type Refresh = keyof typeof TRIGGERS;

export interface Query<T> {
  /** The last successful result. It is kept when a later load fails. */
  data?: T;
  /** When `data` was loaded. */
  loadedAt?: number;
  /** Why the last load failed, if it did. */
  error?: ApiError;
}

export function isSettled({ data, error }: Query<unknown>): boolean {
  return data !== undefined || error !== undefined;
}

/** Returns whether a query's data is current, still to come, or missing or stale after an error. */
export function loadState({ data, error }: Query<unknown>): 'known' | 'loading' | 'unknown' {
  return error ? 'unknown' : data === undefined ? 'loading' : 'known';
}

/** Returns why the last load failed, unless the server is merely too old to have the route. */
export function failure({ error }: Query<unknown>): ApiError | undefined {
  return error?.code === 'no_route' ? undefined : error;
}

/** Loads a route of the API. With `parameters` null, it loads nothing. */
export function useApi<P extends Path<'get'>>(
  path: P,
  parameters: Parameters<P, 'get'> | null,
  refresh: Refresh,
): Query<ResponseBody<P, 'get'>> {
  const key = parameters && apiUrl(path, parameters);
  return useQuery(key, refresh, parameters && (() => get(path, parameters)));
}

/** Runs `load` whenever `key` changes or `refresh` says so, one call at a time. */
export function useQuery<T>(
  key: string | null,
  refresh: Refresh,
  load: (() => Promise<T>) | null,
): Query<T> {
  const [state, setState] = useState<Query<T> & { key?: string }>({});
  const latestLoad = useRef(load);
  latestLoad.current = load;

  useEffect(() => {
    if (key === null) return;
    let [active, busy, wanted] = [true, false, false];
    let timer: ReturnType<typeof setTimeout> | undefined;
    const run = async () => {
      wanted = busy;
      if (busy || !latestLoad.current) return;
      busy = true;
      let pause = PAUSE_MS;
      try {
        const data = await latestLoad.current();
        if (active) setState({ key, data, loadedAt: now() });
      } catch (thrown) {
        const error = toApiError(thrown);
        // Earlier data is misleading once the object is gone or access has ended.
        const keep = (old: typeof state) => (old.key === key && error.isTemporary ? old : {});
        if (active) setState((old) => ({ ...keep(old), key, error }));
        if (error.isTemporary) [wanted, pause] = [true, RETRY_MS];
      }
      if (!active) return;
      timer = setTimeout(() => {
        busy = false;
        if (wanted) void run();
      }, pause);
    };
    void run();
    const subscriptions = TRIGGERS[refresh].map((store) => store.subscribe(() => void run()));
    return () => {
      active = false;
      clearTimeout(timer);
      for (const unsubscribe of subscriptions) unsubscribe();
    };
  }, [key, refresh]);

  return state.key === key ? state : {};
}

export interface Action<A extends unknown[]> {
  run: (...args: A) => void;
  pending: boolean;
  error?: ApiError;
}

/** Tracks a request that the user starts. It is never retried, or run twice at once. */
export function useAction<A extends unknown[]>(action: (...args: A) => Promise<void>): Action<A> {
  const [state, setState] = useState<Omit<Action<A>, 'run'>>({ pending: false });
  const run = (...args: A) => {
    if (state.pending) return;
    setState({ pending: true });
    action(...args).then(
      () => setState({ pending: false }),
      (error: unknown) => setState({ pending: false, error: toApiError(error) }),
    );
  };
  return { ...state, run };
}
