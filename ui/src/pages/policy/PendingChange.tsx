import { post } from '../../api/client';
import { useAction } from '../../api/query';
import { useCan } from '../../api/session';
import { ActionError } from '../../components/Loaded';
import { Notice } from '../../components/Notice';
import { Countdown } from '../../components/Time';
import { toast } from '../../components/Toast';
import { links } from '../../lib/links';

/**
 * The banner for a policy version that is rolled back unless someone confirms it. That need not be
 * the newest version, because other teams can apply their files meanwhile.
 */
export function PendingChange({ until }: { until: number }) {
  const action = useAction(async (keep: boolean) => {
    await post('/v1/policy/confirm', { keep });
    toast(`The policy change is ${keep ? 'confirmed' : 'rolled back'}`);
  });
  const buttons = useCan('write_policy') && (
    <>
      <button type="button" class="button compact" onClick={() => action.run(false)}>
        Roll back now
      </button>
      <button type="button" class="button compact primary" onClick={() => action.run(true)}>
        Confirm
      </button>
    </>
  );
  return (
    <>
      <Notice tone="warn" actions={buttons}>
        A <a href={links.history()}>policy change</a> is rolled back automatically in{' '}
        <strong>
          <Countdown at={until} />
        </strong>{' '}
        unless it is confirmed.
      </Notice>
      <ActionError error={action.error} />
    </>
  );
}
