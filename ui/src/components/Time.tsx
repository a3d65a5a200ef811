import { useNow } from '../lib/clock';
import { dateTime, duration } from '../lib/format';

/** A time relative to now, such as "5 min ago" or "in 23 h". It keeps counting. */
export function Ago({ at }: { at: number }) {
  const age = useNow() - at;
  return (
    <time class="nowrap" dateTime={new Date(at).toISOString()} title={dateTime(at)}>
      {age > -1000 ? `${duration(age)} ago` : `in ${duration(-age)}`}
    </time>
  );
}

/** How long something has lasted since `at`, such as "for 5 min". It keeps counting. */
export function Lasting({ at }: { at: number }) {
  return (
    <time dateTime={new Date(at).toISOString()} title={`Since ${dateTime(at)}`}>
      for {duration(Math.max(0, useNow() - at))}
    </time>
  );
}

/** The time left until `at`, as minutes and seconds. */
export function Countdown({ at }: { at: number }) {
  const seconds = Math.max(0, Math.ceil((at - useNow()) / 1000));
  return (
    <span role="timer">
      {Math.floor(seconds / 60)}:{String(seconds % 60).padStart(2, '0')}
    </span>
  );
}
