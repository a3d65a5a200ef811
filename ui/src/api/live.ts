// The event stream. Browsers allow six connections per server, so a tab has one stream, and only
// while it is visible.

import { now, setServerTime } from '../lib/clock';
import { Store } from '../lib/store';
import { problemTone } from '../lib/health';
import { get } from './client';
import { jsonLines, request, toApiError } from './http';
import type { Schema } from './types';

type Line = Schema['LiveLine'];
type LineOf<T extends Line['type']> = Extract<Line, { type: T }>;

/** The server sends a line every second. After this much silence, the stream counts as lost. */
const SILENCE_MS = 3500;
/** How long to wait for the first line. `mesh ui` may have to try several servers. */
const CONNECT_MS = 15_000;
const RECONNECT_MS = 1000;
const EVENTS_MAX = 50;

export type Connection =
  { status: 'connecting' } | { status: 'live'; server: string } | { status: 'lost'; since: number };

/** With `isPartial`, the list has every problem, but not the services that they affect. */
type Incidents = Schema['IncidentList'] & { isPartial?: boolean };

export const live = {
  connection: new Store<Connection>({ status: 'connecting' }),
  state: new Store<LineOf<'state'> | null>(null),
  policyVersion: new Store<number | null>(null),
  incidents: new Store<Incidents | null>(null),
  traffic: new Store<LineOf<'traffic'> | null>(null),
  /** The newest events, oldest first. */
  events: new Store<Schema['Event'][] | null>(null),
};

/** Keeps `live` up to date until the returned function is called. */
export function startLive(): () => void {
  let current = new AbortController();
  const restart = () => {
    current.abort();
    current = new AbortController();
    if (!document.hidden) void follow(current.signal);
  };
  restart();
  document.addEventListener('visibilitychange', restart);
  return () => {
    document.removeEventListener('visibilitychange', restart);
    current.abort();
    live.connection.set({ status: 'connecting' });
    for (const store of [live.state, live.incidents, live.traffic, live.events]) store.set(null);
  };
}

async function follow(stop: AbortSignal): Promise<void> {
  const isStopped = () => stop.aborted;
  let lastHeard = now();
  while (!isStopped()) {
    const attempt = new AbortController();
    const abort = () => attempt.abort();
    stop.addEventListener('abort', abort);
    let watchdog = setTimeout(abort, CONNECT_MS);
    let expired = false;
    try {
      let hasEvents = false;
      const response = await request('GET', 'v1/live', { signal: attempt.signal });
      for await (const line of jsonLines<Line>(response)) {
        clearTimeout(watchdog);
        watchdog = setTimeout(abort, SILENCE_MS);
        receive(line, hasEvents);
        lastHeard = now();
        hasEvents ||= line.type === 'events';
        expired = line.type === 'end' && line.reason === 'timeout';
      }
    } catch {
      // Whatever the cause, the stream is shown as lost and opened again.
    }
    clearTimeout(watchdog);
    stop.removeEventListener('abort', abort);
    if (isStopped() || expired) continue;
    live.connection.set({ status: 'lost', since: lastHeard });
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
}

function receive(line: Line, hasEvents: boolean): void {
  switch (line.type) {
    case 'hello':
      setServerTime(line.now);
      live.connection.set({ status: 'live', server: line.server });
      break;
    case 'heartbeat':
      setServerTime(line.now);
      break;
    case 'state':
      live.policyVersion.set(line.policy_version);
      live.state.set(line);
      break;
    case 'problems':
      void loadIncidents(line);
      break;
    case 'traffic':
      live.traffic.set(line);
      break;
    case 'events': {
      const earlier = hasEvents ? (live.events.get() ?? []) : [];
      live.events.set([...earlier, ...line.events].slice(-EVENTS_MAX));
      break;
    }
    default:
      break;
  }
}

let latestProblems: LineOf<'problems'> | undefined;

/** Fetches what a line of problems lacks. If that fails, the line must do until the next one. */
async function loadIncidents(line: LineOf<'problems'>): Promise<void> {
  latestProblems = line;
  let isPartial = false;
  const onError = (error: unknown) => {
    // An older server knows no more than the line says.
    isPartial = toApiError(error).code !== 'no_route';
    return null;
  };
  const list = line.problems.length ? await get('/v1/incidents', {}).catch(onError) : null;
  const incidents = line.problems.map((problem): Schema['Incident'] => {
    const severity = problemTone(problem.kind) === 'bad' ? 'outage' : 'warning';
    return { problem, severity, is_observed: false, instance: null, context: [], affected: [] };
  });
  if (latestProblems !== line) return;
  live.incidents.set(list ?? { incidents, omitted: line.omitted, isPartial });
}
