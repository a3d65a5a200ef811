import { useState } from 'preact/hooks';
import { post } from '../../api/client';
import { useCan } from '../../api/session';
import type { Schema } from '../../api/types';
import { ConfirmDialog } from '../../components/Dialog';
import { mesh } from '../../lib/command';
import { words } from '../../lib/format';

type Rollout = Schema['RolloutStatus'];
type Action = Exclude<Schema['RolloutRequest']['action'], 'promote_full'>;

const OFFERED: Record<Rollout['phase'], Action[]> = {
  progressing: ['pause', 'promote', 'abort'],
  paused: ['resume', 'promote', 'abort'],
  promoted: ['abort'],
  rolled_back: ['retry'],
};

export function Actions(rollout: Rollout) {
  // The dialog keeps the state that it describes, even if the rollout moves on meanwhile.
  const [asked, setAsked] = useState<Rollout & { action: Action }>();
  if (!useCan('write_policy')) return null;
  return (
    <>
      {OFFERED[rollout.phase].map((action) => (
        <button
          key={action}
          type="button"
          class="button"
          onClick={() => setAsked({ ...rollout, action })}
        >
          {words(action)}
        </button>
      ))}
      {asked && <ActionDialog {...asked} onClose={() => setAsked(undefined)} />}
    </>
  );
}

function ActionDialog(props: Rollout & { action: Action; onClose: () => void }) {
  const { service, action, stable, canary, steps, step, modified, onClose } = props;
  const next = steps[step];
  const effects = {
    pause: 'The rollout stays at this step. Its gates still apply.',
    resume: 'The rollout takes its next step once the gates pass.',
    promote: next
      ? `${canary.name} receives ${next}% of the traffic now.`
      : `The rollout ends on ${canary.name}, and its gates no longer apply.`,
    abort: `All traffic returns to ${stable.name}.`,
    retry: 'The rollout starts over from its first step.',
  };
  const change = async () => {
    const expected = action === 'promote' ? modified : null;
    await post('/v1/rollouts', { service, action, expected, message: null });
  };
  return (
    <ConfirmDialog
      title={`${words(action)} the rollout of ${service}`}
      verb={words(action)}
      command={mesh(`rollout ${action}`, [service])}
      onConfirm={change}
      onClose={onClose}
    >
      <p class="muted">{effects[action]}</p>
    </ConfirmDialog>
  );
}
