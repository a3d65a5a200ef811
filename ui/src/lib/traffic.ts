// Derives rates and a status from traffic counters.

import type { Schema } from '../api/types';
import { duration } from './format';

export type Stats = Schema['TrafficStats'] & {
  /** The TCP connections that are open now, if that is known. */
  open?: number;
};
export type Tone = 'good' | 'warn' | 'bad' | 'neutral';

/** The share of failed or rejected requests from which traffic is highlighted. */
const NOTABLE_SHARE = 0.01;

/** Agents report traffic every ten seconds, so a server that has just started knows of none. */
const WARM_UP_MS = 20_000;

export const NO_TRAFFIC: Stats = {
  calls: 0,
  failed: 0,
  denied: 0,
  limited: 0,
  p50_us: null,
  p90_us: null,
  p99_us: null,
};

/** Converts a count to a rate over the part of the window for which the server has data. */
export function perSecond(calls: number, window: Schema['Window']): number {
  return (calls * 1000) / coveredMs(window);
}

/** Returns the length of the part of the window for which the server has data. */
export function coveredMs(window: Schema['Window']): number {
  return Math.max(1000, window.to - Math.max(window.from, window.known_since));
}

export function isWarmingUp(window: Schema['Window']): boolean {
  return window.to - window.known_since < WARM_UP_MS;
}

/** Describes a window without `what`, such as traffic, and claims nothing about unobserved time. */
export function describeSilence(window: Schema['Window'], what: string): string {
  if (isWarmingUp(window)) return 'Waiting for traffic reports';
  if (window.gaps.length) return 'Nothing was reported, but some reports were lost';
  if (window.known_since <= window.from) return `No ${what} in this time range`;
  return `No ${what} in the ${duration(coveredMs(window))} on record`;
}

export function failedShare(stats: Stats): number | null {
  return stats.calls ? Math.min(1, stats.failed / stats.calls) : null;
}

/** Returns the share of requests that were denied or rate limited. */
export function rejectedShare(stats: Stats): number | null {
  return stats.calls ? (stats.denied + stats.limited) / stats.calls : null;
}

export function isNotable(share: number | null): boolean {
  return share !== null && share >= NOTABLE_SHARE;
}

export function trafficTone(stats: Stats): Tone {
  if (isNotable(failedShare(stats))) return 'bad';
  if (isNotable(rejectedShare(stats))) return 'warn';
  return stats.calls ? 'good' : 'neutral';
}

/** Adds up counters. Percentiles cannot be added, so a sum of several has none. */
export function sumStats(all: Stats[]): Stats {
  if (all.length === 1 && all[0]) return all[0];
  const sum = { ...NO_TRAFFIC };
  for (const stats of all) {
    for (const key of ['calls', 'failed', 'denied', 'limited'] as const) sum[key] += stats[key];
    if (stats.open) sum.open = (sum.open ?? 0) + stats.open;
  }
  return sum;
}

/** Returns the share of traffic that went through the mesh instead of around it in plaintext. */
export function mtlsShare(edges: Pick<Schema['TopologyEdge'], 'wires'>[]): number | null {
  let secure = 0;
  let plain = 0;
  for (const { wires } of edges) {
    secure += (wires.mtls ?? 0) + (wires.host ?? 0);
    plain += wires.plain ?? 0;
  }
  return secure + plain ? secure / (secure + plain) : null;
}

/** Orders tones from the most to the least urgent. */
export const URGENCY: Record<Tone, number> = { bad: 0, warn: 1, good: 2, neutral: 3 };
