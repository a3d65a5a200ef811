import { useImports } from '../../api/peers';
import { useApi } from '../../api/query';
import { Card } from '../../components/Card';
import { Segments, useChoice } from '../../components/controls';
import { Loaded } from '../../components/Loaded';
import { Table } from '../../components/Table';
import { percent } from '../../lib/format';
import { sumStats } from '../../lib/traffic';
import { EdgeTable } from '../../widgets/EdgeTable';
import { ExchangeTables } from '../../widgets/ExchangeTables';
import { HostLink } from '../../widgets/names';
import { NoTraffic } from '../../widgets/NoTraffic';
import { TrafficCharts } from '../../widgets/TrafficCharts';
import { trafficColumns } from '../../widgets/trafficColumns';
import type { TabProps } from './tab';

const GROUPINGS = { '': 'Total', subset: 'By subset', instance: 'By instance' };

export function useGrouping() {
  return useChoice('by', GROUPINGS, '');
}

export function Traffic(props: TabProps) {
  const { name, since, topology, service } = props;
  const by = useGrouping();
  const series = useApi('/v1/series', { service: name, since, by: by || undefined }, 'always');
  const hasSubsets = service.endpoints.some((endpoint) => endpoint.subsets.length);
  const edges = (title: string, end: 'src' | 'dst') => (
    <Card title={title}>
      <Loaded query={topology}>
        {(data) => (
          <EdgeTable
            label={title}
            edges={data.edges.filter((edge) => edge[end] === name)}
            topology={data}
            omit={end}
          />
        )}
      </Loaded>
    </Card>
  );
  return (
    <>
      <div class="row">
        <Segments label="Compare" param="by" options={GROUPINGS} value={by} />
      </div>
      <TrafficCharts query={series} compare={by ? seriesLabel : undefined} />
      {hasSubsets && <Comparison {...props} by="subset" />}
      <Comparison {...props} by="instance" />
      <div class="columns">
        {edges('Callers', 'dst')}
        {edges('Dependencies', 'src')}
      </div>
      <ExchangeTables service={name} since={since} />
    </>
  );
}

/** A series is named `SUBSET` or `NODE/INSTANCE`, or has no name for instances in no subset. */
function seriesLabel(name: string): string {
  const [node, instance] = name.split('/');
  return instance ? `${instance} (${node ?? ''})` : name || 'No subset';
}

function Comparison({ name, since, by }: TabProps & { by: 'subset' | 'instance' }) {
  const query = useApi('/v1/series', { service: name, since, by }, 'traffic');
  const peer = useImports().get(name)?.peer;
  const title = by === 'subset' ? 'Subsets' : 'Instances';
  return (
    <Card title={title} hint="Measured by callers, for each attempt">
      <Loaded query={query}>
        {({ series, window }) => {
          const all = sumStats(series.map((one) => one.total)).calls;
          const rows = series.map(({ name, total }) => {
            const [node = '', instance] = name.split('/');
            return { key: name, label: instance ?? seriesLabel(name), node, stats: total };
          });
          return (
            <Table
              label={title}
              rows={rows}
              rowKey={(row) => row.key}
              pageSize={10}
              empty={<NoTraffic window={window} of="requests or new connections" />}
              columns={[
                {
                  title: by === 'subset' ? 'Subset' : 'Instance',
                  cell: (row) => <span class="name">{row.label}</span>,
                  sort: (row) => row.label,
                },
                by === 'instance' && {
                  title: 'Host',
                  cell: (row) => <HostLink name={row.node} peer={peer} />,
                },
                {
                  title: 'Share',
                  secondary: true,
                  cell: ({ stats }) => (
                    <span class="nowrap">
                      <meter aria-label="Share of requests" value={stats.calls} max={all} />
                      {percent(all ? stats.calls / all : null)}
                    </span>
                  ),
                },
                ...trafficColumns(window),
              ]}
            />
          );
        }}
      </Loaded>
    </Card>
  );
}
