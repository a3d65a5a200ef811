// Formats numbers and times for display.

/** Stands for a value that does not exist. */
export const NONE = '–';

const integer = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 });

export function count(value: number): string {
  return integer.format(value);
}

export function plural(value: number, noun: string): string {
  return `${count(value)} ${noun}${value === 1 ? '' : 's'}`;
}

/** Rounds to at most one decimal, and never shows a value above zero as zero. */
function short(value: number): string {
  if (value > 0 && value < 0.05) return '<0.1';
  return value < 99.95 ? String(Number(value.toFixed(1))) : count(value);
}

export function rate(perSecond: number): string {
  return perSecond >= 10_000 ? `${short(perSecond / 1000)}k/s` : `${short(perSecond)}/s`;
}

export function bytes(value: number): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return [short(value / 1024 ** power), ['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]].join(' ');
}

/** Formats a fraction. Only exactly 1 is shown as 100%. */
export function percent(fraction: number | null | undefined): string {
  if (fraction == null) return NONE;
  return `${short(fraction < 1 ? Math.min(fraction * 100, 99.9) : 100)}%`;
}

export function latency(microseconds: number | null | undefined): string {
  if (microseconds == null) return NONE;
  const ms = microseconds / 1000;
  if (ms >= 999.5) return `${Number((ms / 1000).toFixed(2))} s`;
  return `${ms < 10 ? short(ms) : count(ms)} ms`;
}

export function duration(milliseconds: number): string {
  const seconds = Math.max(0, Math.floor(milliseconds / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 2 * 86_400) return `${Math.floor(seconds / 3600)} h`;
  return plural(Math.floor(seconds / 86_400), 'day');
}

const pad = (value: number) => String(value).padStart(2, '0');

/** Formats the local time of day. */
export function time(at: number): string {
  const date = new Date(at);
  return [date.getHours(), date.getMinutes(), date.getSeconds()].map(pad).join(':');
}

/** Formats the local date and time. */
export function dateTime(at: number): string {
  const date = new Date(at);
  return `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())} ${time(at)}`;
}

export function utcDate(at: number): string {
  return new Date(at).toISOString().slice(0, 10);
}

/** Turns an identifier such as `node_gone` into `Node gone`. */
export function words(identifier: string): string {
  return identifier.charAt(0).toUpperCase() + identifier.slice(1).replaceAll('_', ' ');
}
