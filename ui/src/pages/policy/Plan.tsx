// What `mesh plan` shows: changed fields, affected services and hosts, and replayed requests.

import type { Schema } from '../../api/types';
import { Badge } from '../../components/Badge';
import { Notice } from '../../components/Notice';
import { type Column, Table } from '../../components/Table';
import { Ago } from '../../components/Time';
import { count, duration, plural } from '../../lib/format';
import type { Tone } from '../../lib/traffic';

type PlanResponse = Schema['PlanResponse'] & Partial<Schema['PlanExtras']>;
type Flip = Schema['RequestFlip'];

const NAMES_MAX = 10;
const ACTIONS = {
  add: ['Add', 'good'],
  change: ['Change', 'warn'],
  remove: ['Remove', 'bad'],
} as const;
const IMPACTS = {
  breaks: ['Fails', 'May fail', 'bad'],
  allows: ['Allowed', 'May be allowed', 'good'],
  reroutes: ['Rerouted', 'May be rerouted', 'neutral'],
} as const;

const COLUMNS: Column<Flip>[] = [
  {
    title: 'Effect',
    cell: ({ impact, depends_on }) => {
      const [definite, possible, tone] = IMPACTS[impact];
      return depends_on.length ? (
        <Badge tone="warn">{possible}</Badge>
      ) : (
        <Badge tone={tone}>{definite}</Badge>
      );
    },
  },
  {
    title: 'Request',
    cell: (flip) => (
      <>
        {flip.caller} → {destination(flip.target)}{' '}
        <code class="wrap">{flip.method ? `${flip.method} ${flip.path}` : 'TCP'}</code>
        <p class="muted wrap">Before: {flip.before}</p>
        <p class="muted wrap">After: {flip.after}</p>
        {flip.depends_on.length > 0 && (
          <p class="muted wrap">Depends on {names(flip.depends_on)}</p>
        )}
      </>
    ),
  },
  { title: 'Count', numeric: true, cell: (flip) => count(flip.requests) },
  { title: 'Last seen', secondary: true, cell: (flip) => <Ago at={flip.last_seen} /> },
];

export function Plan({ plan }: { plan: PlanResponse }) {
  const [tone, text] = conclusion(plan);
  return (
    <section class="stack" aria-label="Plan">
      <Notice tone={tone}>
        <strong>{text}</strong> {limitations(plan).join(' ')}
      </Notice>
      {plan.not_replayed.length > 0 && (
        <ul class="stack tight" aria-label="Settings that may fail requests">
          {plan.not_replayed.map((finding) => (
            <li key={finding} class="wrap">
              {finding}
            </li>
          ))}
        </ul>
      )}
      {!!plan.gains?.length && (
        <ul class="stack tight" aria-label="Wider access">
          {plan.gains.map(({ message }) => (
            <li key={message} class="wrap">
              <Badge tone="warn">Wider access</Badge> {message}
            </li>
          ))}
        </ul>
      )}
      <Table
        label="Requests that flip"
        columns={COLUMNS}
        rows={plan.replay.flips}
        rowKey={(flip) => JSON.stringify(flip)}
        empty={null}
        pageSize={5}
      />
      <ul class="stack tight" aria-label="Changed objects">
        {plan.changes.map(({ id, action, fields }) => (
          <li key={id}>
            <Badge tone={ACTIONS[action][1]}>{ACTIONS[action][0]}</Badge>{' '}
            <code class="wrap">{id}</code>
            {action === 'change' &&
              fields.map(({ path, before, after }) => (
                <p key={path} class="muted wrap">
                  {path}: {before ?? 'not set'} → {after ?? 'not set'}
                </p>
              ))}
          </li>
        ))}
      </ul>
      <p class="muted">
        Services affected: {names(plan.services)}. Hosts affected: {names(plan.hosts)}.
      </p>
    </section>
  );
}

function conclusion({ verdict, replay, coverage, not_replayed }: PlanResponse): [Tone, string] {
  const { targets } = replay;
  const total = (key: 'breaks' | 'may_break') => {
    const requests = targets.reduce((sum, target) => sum + target[key], 0);
    return requests ? plural(requests, 'recorded request') : 'Requests';
  };
  if (verdict === 'breaks') return ['bad', `${total('breaks')} would fail.`];
  if (verdict === 'may_break') return ['warn', `${total('may_break')} may fail.`];
  if (not_replayed.length) return ['warn', 'The effect is unknown.'];
  if (verdict === 'unknown')
    return ['warn', 'The effect is unknown: the change restricts requests that are not on record.'];
  if (!targets.length) return ['neutral', 'No access or routing decision changes.'];
  if (targets.every(({ requests }) => !requests))
    return ['neutral', 'There are no requests to replay.'];
  if (coverage.gaps.length || targets.some(({ requests }) => !requests))
    return ['warn', 'No recorded request would fail, but the record is incomplete.'];
  return ['good', 'No recorded request would fail.'];
}

/** Says what the conclusion is based on, and what it leaves out. */
function limitations({ replay, coverage }: PlanResponse): string[] {
  const empty = replay.targets.filter(({ requests }) => !requests);
  const services = [...new Set(empty.map(({ target }) => destination(target)))];
  const gaps = coverage.gaps.map((gap) => `${gap.node} (${duration(gap.missing_ms)})`);
  return [
    replay.targets.length > 0 &&
      `The record covers the last ${duration(coverage.to - coverage.from)}.`,
    gaps.length > 0 && `It has gaps for ${names(gaps)}.`,
    services.length > 0 && `No requests are on record for ${names(services)}.`,
    replay.unlisted_flips > 0 &&
      `Counted but not listed: ${plural(replay.unlisted_flips, 'flip')}.`,
  ].filter((sentence) => sentence !== false);
}

function destination({ service, stage }: Schema['RecordTarget']): string {
  return typeof stage === 'string' ? service : `site ${stage.site}`;
}

function names(all: string[]): string {
  const shown = all.slice(0, NAMES_MAX).join(', ') || 'none';
  return all.length > NAMES_MAX ? `${shown} and ${all.length - NAMES_MAX} more` : shown;
}
