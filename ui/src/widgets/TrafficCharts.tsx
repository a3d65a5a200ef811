// Request rate, errors and latency over time, with policy changes marked.

import { Fragment, type ComponentChildren } from 'preact';
import type { Query } from '../api/query';
import type { Schema } from '../api/types';
import { Card } from '../components/Card';
import { Chart, type Line } from '../components/Chart';
import { Loaded } from '../components/Loaded';
import { Empty, Notice } from '../components/Notice';
import { latency, percent, rate, time } from '../lib/format';
import { links } from '../lib/links';
import { NO_TRAFFIC, type Stats, failedShare, perSecond, rejectedShare } from '../lib/traffic';
import { NoTraffic } from './NoTraffic';

type Response = Schema['SeriesResponse'];
type Series = Schema['Series'];

interface Metric {
  label: string;
  color: string;
  /** Computes the metric from counters and the request rate. */
  value: (stats: Stats, perSecond: number) => number | null;
}

interface Panel {
  title: string;
  format: (value: number) => string;
  floor: number;
  /** The first one is the headline figure, and the one by which series are compared. */
  metrics: [Metric, ...Metric[]];
}

const PANELS: Panel[] = [
  {
    title: 'Request rate',
    format: rate,
    floor: 1,
    metrics: [{ label: 'Requests and connections', color: 'series-1', value: (_, rate) => rate }],
  },
  {
    title: 'Error rate',
    format: percent,
    floor: 0.02,
    metrics: [
      { label: 'Errors', color: 'bad', value: failedShare },
      { label: 'Rejected', color: 'warn-line', value: rejectedShare },
    ],
  },
  {
    title: 'p99 latency',
    format: latency,
    floor: 2000,
    metrics: [
      { label: 'p99', color: 'series-3', value: (stats) => stats.p99_us },
      { label: 'p90', color: 'series-2', value: (stats) => stats.p90_us },
      { label: 'p50', color: 'series-1', value: (stats) => stats.p50_us },
    ],
  },
];

/** The number of colors for series, and so of series that a chart compares. */
const COMPARED_MAX = 6;
const CHANGES_LISTED = 4;

interface Props {
  query: Query<Response>;
  /** If set, each chart has one line per series, with this label. */
  compare?: (name: string) => string;
}

export function TrafficCharts({ query, compare }: Props) {
  return (
    <div class="stack tight">
      <div class="columns thirds">
        {PANELS.map((panel) => (
          <Card key={panel.title} title={panel.title} actions={!compare && headline(panel, query)}>
            <Loaded query={query}>
              {(data) => <PanelChart panel={panel} data={data} compare={compare} />}
            </Loaded>
          </Card>
        ))}
      </div>
      {query.data && <Footnotes data={query.data} />}
    </div>
  );
}

function total(metric: Metric, series: Series | undefined, { window }: Response): number | null {
  const stats = series?.total ?? NO_TRAFFIC;
  return metric.value(stats, perSecond(stats.calls, window));
}

/** Shows the newest point that is complete, because a mean over the range hides what is going on. */
function headline({ metrics, format }: Panel, { data }: Query<Response>): ComponentChildren {
  const { points = [], total } = data?.series[0] ?? {};
  const longest = Math.max(0, ...points.map((point) => point.duration_ms));
  const newest = points.findLast((point) => point.duration_ms === longest);
  const value = newest && total?.calls ? pointValue(metrics[0], newest) : null;
  return (
    value !== null && (
      <span class="figure" title="The latest value">
        {format(value)}
      </span>
    )
  );
}

function pointValue(metric: Metric, { stats, duration_ms }: Schema['SeriesPoint']): number | null {
  return metric.value(stats, (stats.calls * 1000) / Math.max(1, duration_ms));
}

function PanelChart({ panel, data, compare }: { panel: Panel; data: Response } & Partial<Props>) {
  const busiest = data.series
    .filter((series) => series.total.calls && series.points.length)
    .sort((a, b) => b.total.calls - a.total.calls)
    .slice(0, COMPARED_MAX);
  const shown = data.series.filter((series) => busiest.includes(series));
  const [first] = shown;
  if (!first) {
    const isNew = data.series.some((series) => series.total.calls);
    if (isNew) return <Empty icon="tap" title="Collecting the first points" />;
    if (data.missing_servers.length) return <Empty icon="tap" title="The data is incomplete" />;
    return <NoTraffic window={data.window} of="requests or new connections" />;
  }

  const line = (series: Series, metric: Metric): Line => ({
    label: metric.label,
    color: metric.color,
    total: total(metric, series, data),
    values: series.points.map((point) => pointValue(metric, point)),
  });
  const lines = compare
    ? shown.map((series, index) => ({
        ...line(series, panel.metrics[0]),
        label: compare(series.name),
        color: `series-${index + 1}`,
      }))
    : panel.metrics.map((metric, index) => ({ ...line(first, metric), fill: index === 0 }));
  return (
    <Chart
      {...panel}
      times={first.points.map((point) => point.at)}
      lines={lines}
      marks={data.changes.map(({ at, version }) => ({ at, label: `v${version}` }))}
    />
  );
}

function Footnotes({ data }: { data: Response }) {
  const { changes, older_agents, missing_servers, window, series } = data;
  const incomplete = [...new Set([...older_agents, ...window.gaps.map((gap) => gap.node)])];
  return (
    <>
      {changes.length > 0 && (
        <p class="muted small">
          Dashed lines mark policy changes:{' '}
          {changes.slice(-CHANGES_LISTED).map(({ version, at, message }, index) => (
            <Fragment key={version}>
              {index > 0 && ', '}
              <a href={links.version(version)} title={message}>
                v{version}
              </a>{' '}
              at {time(at)}
            </Fragment>
          ))}
          {changes.length > CHANGES_LISTED && ', and earlier ones'}.
        </p>
      )}
      {series.length > COMPARED_MAX && (
        <p class="muted small">The charts show the {COMPARED_MAX} busiest series.</p>
      )}
      {incomplete.length > 0 && (
        <Notice>Some requests from these hosts are not counted: {incomplete.join(', ')}.</Notice>
      )}
      {missing_servers.length > 0 && (
        <Notice tone="warn">
          The data is incomplete, because {missing_servers.join(', ')} did not respond.
        </Notice>
      )}
    </>
  );
}
