import { live } from '../api/live';
import { useStore } from '../lib/store';
import { Segments, useChoice } from './controls';

/** The server keeps a point every 10 seconds for two minutes, and after that one per minute. */
const RANGES = { '2m': '2m', '5m': '5m', '15m': '15m', '1h': '1h', '6h': '6h' };
export type Range = keyof typeof RANGES;

/** A mesh with less history than this has too few points for a 15-minute chart. */
const YOUNG_MS = 10 * 60_000;

export function useRange(fallback?: Range): Range {
  const window = useStore(live.traffic)?.window;
  const isYoung = window !== undefined && window.to - window.known_since < YOUNG_MS;
  return useChoice('since', RANGES, fallback ?? (isYoung ? '2m' : '15m'));
}

/** Paths and slow requests are kept for one hour, and totals for six. */
export function atMostOneHour(range: Range): Range {
  return range === '6h' ? '1h' : range;
}

export function TimeRange({ value }: { value: Range }) {
  return <Segments label="Time range" param="since" options={RANGES} value={value} />;
}
