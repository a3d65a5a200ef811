// Daily usage, with one line per meter. Meters are never added up, because two of them can count
// the same requests.

import { post } from '../../api/client';
import { useQuery } from '../../api/query';
import type { Schema } from '../../api/types';
import { Card } from '../../components/Card';
import { Chart } from '../../components/Chart';
import { Loaded } from '../../components/Loaded';
import { Notice } from '../../components/Notice';
import { now } from '../../lib/clock';
import { bytes, count, utcDate } from '../../lib/format';

type Row = Schema['UsageRow'];

interface Panel {
  title: string;
  value: (row: Row) => number;
  format: (value: number) => string;
}

const DAY_MS = 86_400_000;
/** The number of colors for series. */
const METERS_MAX = 6;
const PANELS: Panel[] = [
  {
    title: 'Requests and connections per day',
    value: (row) => row.requests + row.connections,
    format: count,
  },
  { title: 'Bytes per day', value: (row) => row.request_bytes + row.response_bytes, format: bytes },
];

export function UsageCharts({ selection }: { selection: Schema['UsageQuery'] }) {
  const daily: Schema['UsageQuery'] = { ...selection, per: 'day', by: [] };
  const query = useQuery(JSON.stringify(daily), 'traffic', () => post('/v1/usage', daily));
  // Daily totals expire before monthly ones.
  if (query.error?.status === 400) return <Notice>{query.error.message}</Notice>;
  const meters = new Set(query.data?.rows.map(meterName)).size;
  return (
    <div class="columns">
      {PANELS.map((panel) => (
        <Card
          key={panel.title}
          title={panel.title}
          hint={meters > METERS_MAX && `Top ${METERS_MAX} of ${meters} meters`}
        >
          <Loaded query={query}>{(report) => <DailyChart {...panel} report={report} />}</Loaded>
        </Card>
      ))}
    </div>
  );
}

function DailyChart({ title, value, format, report }: Panel & { report: Schema['UsageReport'] }) {
  const length = Math.ceil((Math.min(report.to, now()) - report.from) / DAY_MS);
  const times = Array.from({ length }, (_, day) => report.from + day * DAY_MS);
  const sum = (rows: Row[]) => rows.reduce((total, row) => total + value(row), 0);
  const lines = [...new Set(report.rows.map(meterName))]
    .map((label) => ({ label, rows: report.rows.filter((row) => meterName(row) === label) }))
    .sort((a, b) => sum(b.rows) - sum(a.rows))
    .slice(0, METERS_MAX)
    .map(({ label, rows }, index) => ({
      label,
      color: `series-${index + 1}`,
      total: sum(rows),
      values: times.map((at) => sum(rows.filter((row) => row.period === utcDate(at)))),
    }));
  return (
    <Chart daily title={title} times={times} lines={lines} marks={[]} format={format} floor={10} />
  );
}

export function meterName({ service, meter }: Row): string {
  return `${service}/${meter}`;
}
