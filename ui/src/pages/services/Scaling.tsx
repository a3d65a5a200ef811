import { useApi } from '../../api/query';
import type { Schema } from '../../api/types';
import { Status } from '../../components/Badge';
import { Card, Facts } from '../../components/Card';
import { Chart } from '../../components/Chart';
import { Loaded } from '../../components/Loaded';
import { Empty } from '../../components/Notice';
import { Table } from '../../components/Table';
import type { Range } from '../../components/TimeRange';
import { NONE } from '../../lib/format';
import type { Health } from '../../lib/health';
import { EventList } from '../../widgets/EventList';
import { HostLink } from '../../widgets/names';
import type { TabProps } from './tab';

const UNITS: Record<string, string> = { in_flight: ' in flight', rate: '/s', cpu: '% CPU' };

const round = (value: number) => String(Number(value.toFixed(value < 1 ? 2 : 1)));

export function Scaling({ name, since }: TabProps) {
  const query = useApi('/v1/scale/{service}', { service: name }, 'always');
  return (
    <Loaded query={query}>
      {({ subsets, history, events }) =>
        subsets.length ? (
          <>
            <LoadChart history={history} since={since} />
            {subsets.map((status) => (
              <Decision key={status.subset} {...status} />
            ))}
            <Card title="Recent changes">
              <EventList events={events} />
            </Card>
          </>
        ) : (
          <Card title="Autoscaling">
            <Empty icon="service" title="This service is not autoscaled">
              It needs a <code>[pool.{name}]</code> table on its hosts and{' '}
              <code>[scale.{name}]</code> in the policy.
            </Empty>
          </Card>
        )
      }
    </Loaded>
  );
}

function LoadChart({ history, since }: { history: Schema['ScalePoint'][]; since: Range }) {
  const latest = history.at(-1);
  const span = parseInt(since) * (since.endsWith('h') ? 3_600_000 : 60_000);
  const points = history.filter(({ at }) => at >= (latest?.at ?? 0) - span);
  const line = (key: 'load' | 'ready') => ({
    values: points.map((point) => point[key]),
    total: latest?.[key] ?? null,
  });
  return (
    <Card title="Load and instances" hint="Load is shown as a multiple of the target per instance">
      <Chart
        title="Load and instances"
        times={points.map(({ at }) => at)}
        lines={[
          { label: 'Load', color: 'series-1', fill: true, ...line('load') },
          { label: 'Ready instances', color: 'series-2', ...line('ready') },
        ]}
        marks={[]}
        format={round}
        floor={2}
      />
    </Card>
  );
}

function Decision(status: Schema['ScaleStatus']) {
  const { subset, ready, desired, min, max, origin, metrics, reason, pools } = status;
  const amounts = (key: 'value' | 'target') =>
    metrics.map((metric) => round(metric[key]) + (UNITS[metric.name] ?? '')).join(', ') || null;
  return (
    <Card title={subset ? `Subset ${subset}` : 'Autoscaling'}>
      <Facts
        facts={{
          Instances: `${ready} of ${desired} ready`,
          Range: origin && `${min} to ${max}`,
          Load: amounts('value'),
          'Target per instance': amounts('target'),
          Reason: reason,
        }}
      />
      <Table
        label={subset ? `Pools of ${subset}` : 'Pools'}
        rows={pools}
        rowKey={({ node, pool }) => `${node}/${pool}`}
        empty={<Empty icon="service" title="No host declares a pool" />}
        columns={[
          { title: 'Host', cell: ({ node }) => <HostLink name={node} /> },
          { title: 'Zone', secondary: true, cell: ({ zone }) => zone ?? NONE },
          { title: 'Pool', secondary: true, cell: ({ pool }) => pool },
          { title: 'Slots in use', cell: ({ running, slots }) => `${running} of ${slots}` },
          {
            title: 'Status',
            cell: (pool) => (
              <>
                <Status {...health(pool)} />
                {pool.error && <p class="muted small wrap">{pool.error}</p>}
              </>
            ),
          },
        ]}
      />
    </Card>
  );
}

function health({ available, reporting, error, running, ready }: Schema['PoolStatus']): Health {
  if (!available) return { tone: 'neutral', label: 'Out of service' };
  if (!reporting) return { tone: 'warn', label: 'Not reporting' };
  if (error) return { tone: 'bad', label: 'Start failed' };
  if (ready < running) return { tone: 'neutral', label: `${ready} of ${running} ready` };
  return running ? { tone: 'good', label: 'Running' } : { tone: 'neutral', label: 'Idle' };
}
