// What callers observe of whole exchanges: requests to their last byte, and open TCP connections.

import { useApi } from '../api/query';
import type { Schema } from '../api/types';
import { Card } from '../components/Card';
import { LoadFailure } from '../components/Loaded';
import { type Column, Table } from '../components/Table';
import type { Range } from '../components/TimeRange';
import { bytes, count, latency, rate } from '../lib/format';
import { ServiceLink } from './names';
import { Share, period } from './trafficColumns';

type Edge = Schema['EdgeExchanges'];

/** Shows nothing without such traffic, and with a server that is too old to know it. */
export function ExchangeTables({ service, since }: { service?: string; since: Range }) {
  const query = useApi('/v1/exchanges', { service, since }, 'traffic');
  const { data } = query;
  const failure = <LoadFailure query={query} of="whole responses and open TCP connections" />;
  if (!data) return failure;
  const perSecond = (sum: number) => (sum * 1000) / Math.max(1000, data.duration_ms);
  const perSecondColumn = (title: string, sum: (edge: Edge) => number) =>
    figure(title, sum, (value) => rate(perSecond(value)));
  const byteRate = (title: string, key: 'sent' | 'received') => ({
    ...figure(
      title,
      (edge) => edge[key],
      (value) => `${bytes(Math.round(perSecond(value)))}/s`,
    ),
    secondary: true,
  });
  const table = (title: string, hint: string, isTcp: boolean, columns: Column<Edge>[]) => {
    const rows = data.edges.filter((edge) => edge.is_tcp === isTcp);
    return (
      rows.length > 0 && (
        <Card title={title} hint={`${hint}, over ${period(data.duration_ms)}`}>
          <Table
            label={title}
            rows={rows}
            rowKey={(edge) => `${edge.src} ${edge.dst}`}
            pageSize={10}
            empty={null}
            columns={[end('From', 'src'), end('To', 'dst'), ...columns]}
          />
        </Card>
      )
    );
  };
  return (
    <>
      {failure}
      {table('Whole responses', 'Measured by callers, to the last byte', false, [
        perSecondColumn('Attempts', (edge) => edge.count),
        share('Errors', 'failed', 'count'),
        { ...share('Given up', 'abandoned', 'count'), secondary: true },
        ...WAITS,
      ])}
      {table('TCP connections', 'Measured by callers, with the wait for each reply', true, [
        figure('Open', (edge) => edge.open, count),
        { ...perSecondColumn('New', (edge) => edge.connections), secondary: true },
        share('Closed early', 'closed_early', 'connections'),
        ...WAITS,
        byteRate('Sent', 'sent'),
        byteRate('Received', 'received'),
      ])}
    </>
  );
}

const WAITS: Column<Edge>[] = [
  { title: 'p50', numeric: true, secondary: true, cell: (edge) => latency(edge.p50_us) },
  { title: 'p99', numeric: true, cell: (edge) => latency(edge.p99_us) },
  { ...figure('Waiting', (edge) => edge.waiting, count), secondary: true },
];

function end(title: string, key: 'src' | 'dst'): Column<Edge> {
  return { title, cell: (edge) => <ServiceLink name={edge[key]} />, sort: (edge) => edge[key] };
}

function figure(
  title: string,
  value: (edge: Edge) => number,
  format: (value: number) => string,
): Column<Edge> {
  return { title, numeric: true, cell: (edge) => format(value(edge)), sort: value };
}

function share(
  title: string,
  part: 'failed' | 'abandoned' | 'closed_early',
  whole: 'count' | 'connections',
): Column<Edge> {
  const value = (edge: Edge) => (edge[whole] ? Math.min(1, edge[part] / edge[whole]) : null);
  const tone = part === 'failed' ? 'bad' : 'warn';
  return { title, numeric: true, cell: (edge) => <Share value={value(edge)} tone={tone} /> };
}
