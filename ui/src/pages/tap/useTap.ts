import { useEffect, useState } from 'preact/hooks';
import { type ApiError, jsonLines, request, toApiError } from '../../api/http';
import type { Schema } from '../../api/types';

/** The longest tap that the API allows. */
export const TAP_SECONDS = 600;
export const CALLS_MAX = 200;
const RENDER_EVERY_MS = 250;

export type Call = Schema['TappedCall'] & { node: string; number: number };

export interface TapState {
  /** The newest calls, newest first. */
  calls: Call[];
  received: number;
  /** The number of calls that agents dropped because too many arrived at once. */
  dropped: number;
  /** The hosts that are not being tapped, with the reason. */
  missing: Map<string, string>;
  ended: boolean;
  error?: ApiError;
}

const initial = (): TapState => ({
  calls: [],
  received: 0,
  dropped: 0,
  missing: new Map(),
  ended: false,
});

/** Streams the calls that match `filter`. Each new filter object starts a tap, and null stops it. */
export function useTap(filter: Schema['TapFilter'] | null): TapState {
  const [shown, setShown] = useState(initial);
  useEffect(() => {
    if (!filter) return;
    const state = initial();
    const stop = new AbortController();
    let timer: ReturnType<typeof setTimeout> | undefined;
    const show = () => {
      timer = undefined;
      if (!stop.signal.aborted) setShown({ ...state });
    };
    const follow = async () => {
      const body = { filter, nodes: [], seconds: TAP_SECONDS } satisfies Schema['TapRequest'];
      const response = await request('POST', 'v1/tap', { body, signal: stop.signal });
      for await (const line of jsonLines<Schema['TapLine']>(response)) {
        record(state, line);
        timer ??= setTimeout(show, RENDER_EVERY_MS);
      }
    };
    show();
    follow()
      .catch((error: unknown) => (state.error = toApiError(error)))
      .finally(() => {
        state.ended = true;
        show();
      });
    return () => stop.abort();
  }, [filter]);
  return shown;
}

function record(state: TapState, { node, told }: Schema['TapLine']): void {
  if (told === 'begun') state.missing.delete(node);
  else if ('missing' in told) state.missing.set(node, told.missing);
  else if ('left_out' in told) state.dropped += told.left_out;
  else {
    const call = { ...told.call, node, number: state.received++ };
    state.calls = [call, ...state.calls.slice(0, CALLS_MAX - 1)];
  }
}
