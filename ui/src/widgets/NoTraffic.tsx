import type { Schema } from '../api/types';
import { Empty } from '../components/Notice';
import type { Topology } from '../lib/topology';
import { describeSilence } from '../lib/traffic';

interface Props {
  window: Schema['Window'];
  /** What there was none of. */
  of?: string;
}

/** Says that there was no traffic, as far as the server has observed the time range. */
export function NoTraffic({ window, of = 'traffic' }: Props) {
  return <Empty icon="tap" title={describeSilence(window, of)} />;
}

export function MissingTurns({ topology }: { topology?: Topology }) {
  if (!topology?.lacksTurns) return null;
  return <p class="stale">Could not load the traffic on open TCP connections.</p>;
}
