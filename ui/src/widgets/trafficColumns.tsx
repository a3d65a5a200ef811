import type { Schema } from '../api/types';
import type { Column } from '../components/Table';
import { NONE, latency, percent, rate } from '../lib/format';
import { type Stats, failedShare, isNotable, perSecond, rejectedShare } from '../lib/traffic';

/** A share of requests, in the color `tone` if it is notable. */
export function Share({ value, tone }: { value: number | null; tone: 'bad' | 'warn' }) {
  if (isNotable(value)) return <strong class={tone}>{percent(value)}</strong>;
  return <span class="muted">{percent(value)}</span>;
}

/** The columns that every table of traffic has. */
export function trafficColumns<T extends { stats: Stats }>(window?: Schema['Window']): Column<T>[] {
  const percentile = (title: string, key: 'p50_us' | 'p99_us'): Column<T> => ({
    title,
    numeric: true,
    secondary: key === 'p50_us',
    cell: ({ stats }) => latency(stats[key]),
    sort: ({ stats }) => stats[key] ?? -1,
  });
  return [
    {
      title: 'Rate',
      numeric: true,
      cell: ({ stats }) => (window && stats.calls ? rate(perSecond(stats.calls, window)) : NONE),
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
}
