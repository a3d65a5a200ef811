import { useMemo } from 'preact/hooks';
import { type Topology, addTurns } from '../lib/topology';
import { type Query, failure, isSettled, useApi } from './query';

/** Loads who calls whom, including the traffic on TCP connections that stay open. */
export function useTopology(parameters: { service?: string; since: string }): Query<Topology> {
  const flows = useApi('/v1/topology', parameters, 'traffic');
  const exchanges = useApi('/v1/exchanges', parameters, 'traffic');
  const [isReady, lacksTurns] = [isSettled(exchanges), Boolean(failure(exchanges))];
  const data = useMemo(() => {
    if (!flows.data || !isReady) return undefined;
    return { ...addTurns(flows.data, lacksTurns ? undefined : exchanges.data), lacksTurns };
  }, [flows.data, exchanges.data, isReady, lacksTurns]);
  return { ...flows, data };
}
