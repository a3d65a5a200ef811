import { Segments, useChoice } from './controls';

const RANGES = { '1m': '1m', '5m': '5m', '15m': '15m', '1h': '1h', '6h': '6h' };
export type Range = keyof typeof RANGES;

export function useRange(fallback: Range = '5m'): Range {
  return useChoice('since', RANGES, fallback);
}

/** Paths and slow requests are kept for one hour, and totals for six. */
export function atMostOneHour(range: Range): Range {
  return range === '6h' ? '1h' : range;
}

export function TimeRange({ value }: { value: Range }) {
  return <Segments label="Time range" param="since" options={RANGES} value={value} />;
}
