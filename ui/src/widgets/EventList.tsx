import type { Schema } from '../api/types';
import { Status } from '../components/Badge';
import { Empty } from '../components/Notice';
import { Ago } from '../components/Time';
import { words } from '../lib/format';
import type { Tone } from '../lib/traffic';

type Event = Schema['Event'];

const TONES: Record<string, Tone> = {
  incident_began: 'bad',
  incident_ended: 'good',
  node_gone: 'bad',
  instance_critical: 'bad',
  no_leader: 'bad',
  node_suspect: 'warn',
  instance_draining: 'warn',
  certificate_refused: 'warn',
  access_denied: 'warn',
  node_alive: 'good',
  instance_passing: 'good',
  leader_back: 'good',
};

/** The types whose names would mislead. Every step of a rollout has the first. */
const LABELS: Record<string, string> = {
  promote_rollout: 'Rollout step',
  sync_instances: 'Instances changed',
  take_back_policy: 'Policy rolled back',
};

export function EventType({ event: { what } }: { event: Event }) {
  return <Status tone={TONES[what] ?? 'neutral'} label={LABELS[what] ?? words(what)} />;
}

/** Shortens the SHA-256 hashes in the text of an event or audit entry, as git does. */
export function abbreviateHashes(text: string): string {
  return text.replaceAll(/\b([0-9a-f]{8})[0-9a-f]{56}\b/g, '$1…');
}

/** A compact list of events, which are given oldest first and shown newest first. */
export function EventList({ events }: { events: Event[] }) {
  if (!events.length) return <Empty icon="events" title="No recent events" />;
  return (
    <ul class="list">
      {events.toReversed().map((event, index) => (
        <li key={index}>
          <div class="row">
            <EventType event={event} />
            <span class="push muted small">
              <Ago at={event.at} />
            </span>
          </div>
          <p class="event-text muted small" title={event.text}>
            <strong>{event.subject}</strong> {abbreviateHashes(event.text)}
          </p>
        </li>
      ))}
    </ul>
  );
}

/** What an event or audit entry is about. A list of files wraps after its commas. */
export function Subject({ text }: { text: string }) {
  const parts = text.split(/(?<=,)/);
  return <p class="subject">{parts.flatMap((part, index) => [part, <wbr key={index} />])}</p>;
}
