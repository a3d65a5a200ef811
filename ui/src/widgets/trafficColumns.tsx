import type { Schema } from '../api/types';
import type { Column } from '../components/Table';
import { NONE, count, duration, latency, percent, rate } from '../lib/format';
import {
  type Stats,
  coveredMs,
  failedShare,
  isNotable,
  perSecond,
  rejectedShare,
} from '../lib/traffic';

const UNKNOWN = (
  <span class="muted" role="img" aria-label="Not loaded">
    …
  </span>
);

/** A share of requests, in the color `tone` if it is notable. */
export function Share({ value, tone }: { value: number | null; tone: 'bad' | 'warn' }) {
  if (isNotable(value)) return <strong class={tone}>{percent(value)}</strong>;
  return <span class="muted">{percent(value)}</span>;
}

/** Names the time that a figure covers, so that it is not taken for the present. */
export function period(milliseconds: number): string {
  const isLong = milliseconds >= 60_000;
  return duration(isLong ? Math.round(milliseconds / 60_000) * 60_000 : milliseconds);
}

/** Formats the rate of calls, or else the number of idle connections. */
export function activity(stats: Stats, window: Schema['Window']): string {
  if (!stats.calls && stats.open) return `${count(stats.open)} open`;
  return rate(perSecond(stats.calls, window));
}

/** The columns that every table of traffic has. Without a window, the traffic is not known. */
export function trafficColumns<T extends { stats: Stats }>(window?: Schema['Window']): Column<T>[] {
  const percentile = (title: string, key: 'p50_us' | 'p99_us'): Column<T> => ({
    title,
    numeric: true,
    secondary: key === 'p50_us',
    cell: ({ stats }) => latency(stats[key]),
    sort: ({ stats }) => stats[key] ?? -1,
  });
  const columns: Column<T>[] = [
    {
      title: 'Rate',
      numeric: true,
      cell: ({ stats }) => (window && (stats.calls || stats.open) ? activity(stats, window) : NONE),
      sort: ({ stats }) => stats.calls,
    },
    {
      title: 'Errors',
      numeric: true,
      cell: ({ stats }) => <Share value={failedShare(stats)} tone="bad" />,
      sort: ({ stats }) => failedShare(stats) ?? -1,
    },
    {
      title: 'Rejected',
      numeric: true,
      secondary: true,
      cell: ({ stats }) => <Share value={rejectedShare(stats)} tone="warn" />,
      sort: ({ stats }) => rejectedShare(stats) ?? -1,
    },
    percentile('p50', 'p50_us'),
    percentile('p99', 'p99_us'),
  ];
  if (!window) return columns.map((column) => ({ ...column, cell: () => UNKNOWN }));
  const note = `Traffic figures cover the last ${period(coveredMs(window))}`;
  return columns.map((column) => ({ ...column, note }));
}
