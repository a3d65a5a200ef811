// Conditions that matter on every page.

import { live } from '../api/live';
import { Status } from '../components/Badge';
import { Notice } from '../components/Notice';
import { Ago } from '../components/Time';
import { useStore } from '../lib/store';
import { PendingChange } from '../pages/policy/PendingChange';

const CONNECTION = {
  connecting: { tone: 'neutral', label: 'Connecting' },
  live: { tone: 'good', label: 'Live' },
  lost: { tone: 'bad', label: 'Offline' },
} as const;

export function ConnectionStatus() {
  const connection = useStore(live.connection);
  const title = connection.status === 'live' ? `Connected to ${connection.server}` : undefined;
  return (
    <div class="push" role="status" aria-label="Connection" title={title}>
      <Status {...CONNECTION[connection.status]} />
    </div>
  );
}

export function Banners() {
  const connection = useStore(live.connection);
  const state = useStore(live.state);
  return (
    <div class="banners stack tight">
      {connection.status === 'lost' && (
        <Notice tone="warn">
          <strong>Connection lost.</strong> The data on this page is from{' '}
          <Ago at={connection.since} />. Reconnecting…
        </Notice>
      )}
      {connection.status === 'live' && state?.leader === null && (
        <Notice tone="warn">
          <strong>The servers have no leader.</strong> Traffic continues, but nothing can be
          changed, and data from {connection.server} may be out of date.
        </Notice>
      )}
      {state?.confirm_until != null && <PendingChange until={state.confirm_until} />}
    </div>
  );
}
