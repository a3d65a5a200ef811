import { useApi } from '../../api/query';
import type { Schema } from '../../api/types';
import { Status } from '../../components/Badge';
import { Card } from '../../components/Card';
import { Filter, useFilter } from '../../components/controls';
import { LoadFailure, Loaded } from '../../components/Loaded';
import { Empty } from '../../components/Notice';
import { Page } from '../../components/Page';
import { Ago } from '../../components/Time';
import { words } from '../../lib/format';
import { href } from '../../lib/router';
import type { Tone } from '../../lib/traffic';
import { Actions } from './Actions';
import { Comparison } from './Comparison';
import { History, type Release } from './History';
import './rollouts.css';

type Rollout = Schema['RolloutStatus'] & Partial<Schema['RolloutDetail']>;

const TONES: Record<Rollout['phase'], Tone> = {
  progressing: 'neutral',
  paused: 'warn',
  promoted: 'good',
  rolled_back: 'bad',
};

export function Rollouts() {
  const query = useApi('/v1/rollouts', {}, 'always');
  const releases = useApi('/v1/releases', {}, 'always');
  const matches = useFilter();
  const isDone = (rollout: Rollout) => Number(rollout.phase === 'promoted');
  return (
    <Page
      title="Rollouts"
      description="Canary releases, judged by what their callers see."
      command="mesh rollout status"
      actions={<Filter label="Filter rollouts" />}
    >
      {/* A mesh below feature level 5 rejects the request, and has no releases. */}
      {releases.error?.isTemporary && <LoadFailure query={releases} of="the releases" />}
      <Loaded query={query}>
        {({ rollouts, details }: Schema['RolloutList'] & Partial<Schema['RolloutExtras']>) => {
          const shown = rollouts.filter(({ service, phase }) => matches(service, words(phase)));
          if (shown.length) {
            return shown
              .toSorted((a, b) => isDone(a) - isDone(b))
              .map((rollout) => (
                <RolloutCard
                  key={rollout.service}
                  rollout={{ ...rollout, ...details?.[rollout.service] }}
                  releases={releases.data ?? []}
                />
              ));
          }
          return (
            <Empty icon="rollout" title={rollouts.length ? 'No matching rollouts' : 'No rollouts'}>
              A <code>[rollout.NAME]</code> table in the policy moves traffic to a new version.
            </Empty>
          );
        }}
      </Loaded>
    </Page>
  );
}

function RolloutCard({ rollout, releases }: { rollout: Rollout; releases: Release[] }) {
  const { service, phase, message, steps, step, unseen, failed_to_start } = rollout;
  return (
    <Card
      title={service}
      hint={
        <Status tone={TONES[phase]} label={words(failed_to_start ? 'failed_to_start' : phase)} />
      }
      actions={<Actions {...rollout} />}
    >
      <div class="stack padded">
        <ol class={`rollout-steps ${phase}`} aria-label="Steps">
          {steps.map((percent, index) => (
            <li
              key={percent}
              class={index < step ? 'reached' : undefined}
              aria-current={index === step - 1 ? 'step' : undefined}
            >
              {percent}%
            </li>
          ))}
        </ol>
        <p class="wrap">{message}</p>
        {!!unseen?.length && (
          <p class="muted wrap">Not yet seen by the canary: {unseen.join(', ')}</p>
        )}
      </div>
      <Comparison {...rollout} />
      <History service={service} releases={releases} />
      <div class="card-footer">
        <span class="muted small">
          Last change <Ago at={rollout.changed_at} />
        </span>
        <a class="push small" href={href(['services', service], { by: 'subset' })}>
          Charts by subset
        </a>
      </div>
    </Card>
  );
}
