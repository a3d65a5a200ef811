// The review of a policy change: its plan, the diff, a message and automatic rollback.

import { useState } from 'preact/hooks';
import { post } from '../../api/client';
import { useQuery } from '../../api/query';
import type { Schema } from '../../api/types';
import { Badge } from '../../components/Badge';
import { Field, TextField } from '../../components/controls';
import { ConfirmDialog } from '../../components/Dialog';
import { Skeleton } from '../../components/Loaded';
import { Notice, Prose } from '../../components/Notice';
import { toast } from '../../components/Toast';
import { FileDiffs } from './FileDiffs';
import { Plan } from './Plan';
import type { Files } from './versions';

type Result = Schema['ApplyAnswer'];

export interface Change {
  /** The version that the change is based on. It is rejected if another one is active by then. */
  expected: number;
  before: Files;
  after: Files;
  planned: Schema['PlannedChange'];
  send: (options: {
    expected: number;
    dry_run: boolean;
    message: string;
    confirm_seconds: number | null;
  }) => Promise<Result>;
}

interface Props {
  title: string;
  verb: string;
  /** Called once, so that what is applied is what was reviewed. */
  prepare: () => Promise<Change>;
  command: (flags: Record<string, string | number | undefined>) => string;
  /** The initial time until automatic rollback, or 0 for none. */
  rollbackMinutes: number;
  onApplied: (result: Result) => void;
  onClose: () => void;
}

export function ChangeDialog({ prepare, command, rollbackMinutes, onApplied, ...dialog }: Props) {
  const [message, setMessage] = useState('');
  const [minutes, setMinutes] = useState(rollbackMinutes);
  const { data, error } = useQuery('review', 'never', async () => {
    const change = await prepare();
    const { expected, send } = change;
    const dryRun = await send({ expected, dry_run: true, message: '', confirm_seconds: null });
    // A plan that fails must not stand in the way of an urgent change.
    const plan = await post('/v1/policy/plan', { change: change.planned }).catch(String);
    return { ...change, dryRun, plan };
  });
  const apply = async () => {
    if (!data) return;
    const { expected, send } = data;
    const result = await send({
      expected,
      dry_run: false,
      message,
      confirm_seconds: minutes * 60 || null,
    });
    toast(`Policy v${result.version} is active`);
    onApplied(result);
  };
  const flags = { 'if-version': data?.expected, confirm: minutes && `${minutes}m`, message };
  return (
    <ConfirmDialog {...dialog} wide command={command(flags)} disabled={!data} onConfirm={apply}>
      <div class="fields">
        <TextField
          label="Message"
          value={message}
          onChange={setMessage}
          maxLength={1000}
          placeholder="What changes, and why"
        />
        <Field label="Automatic rollback">
          <select
            value={minutes}
            onChange={(event) => setMinutes(Number(event.currentTarget.value))}
          >
            {[1, 5, 15, 60].map((option) => (
              <option key={option} value={option}>
                After {option} min, unless confirmed
              </option>
            ))}
            <option value={0}>Off</option>
          </select>
        </Field>
      </div>
      {data && (
        <>
          {typeof data.plan === 'string' ? (
            <>
              <Notice tone="warn">The effect on requests is unknown. {data.plan}</Notice>
              <ChangedObjects {...data.dryRun} />
            </>
          ) : (
            <Plan plan={data.plan} />
          )}
          {data.dryRun.warnings.map((text) => (
            <Notice key={text} tone="warn">
              <Prose text={text} />
            </Notice>
          ))}
          <FileDiffs before={data.before} after={data.after} />
        </>
      )}
      {error && (
        <Notice tone="bad">
          <Prose text={error.message} />
        </Notice>
      )}
      {!data && !error && <Skeleton />}
    </ConfirmDialog>
  );
}

export function ChangedObjects({
  added,
  changed,
  removed,
}: Pick<Result, 'added' | 'changed' | 'removed'>) {
  const kinds = [
    ['Add', 'good', added],
    ['Change', 'warn', changed],
    ['Remove', 'bad', removed],
  ] as const;
  if (kinds.every(([, , ids]) => !ids.length))
    return <p class="muted">No policy object changes.</p>;
  return (
    <ul class="stack tight" aria-label="Changed objects">
      {kinds.flatMap(([verb, tone, ids]) =>
        ids.map((id) => (
          <li key={id} class="row">
            <Badge tone={tone}>{verb}</Badge>
            <code class="wrap">{id}</code>
          </li>
        )),
      )}
    </ul>
  );
}
