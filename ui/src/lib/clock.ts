// The time on the servers' clocks, so that ages are right even if the browser's clock is not.

import { Store, useStore } from './store';

let skew = 0;
const seconds = new Store(0);
setInterval(() => seconds.set(seconds.get() + 1), 1000);

export function now(): number {
  return Date.now() + skew;
}

export function setServerTime(time: number): void {
  skew = time - Date.now();
}

/** Returns the current time, and renders the component again every second. */
export function useNow(): number {
  useStore(seconds);
  return now();
}
