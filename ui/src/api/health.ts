import { useMemo } from 'preact/hooks';
import { type Diagnosis, type Health, serviceHealth } from '../lib/health';
import { useStore } from '../lib/store';
import type { Topology } from '../lib/topology';
import { isWarmingUp } from '../lib/traffic';
import { useGatewayHosts } from './gateways';
import { live } from './live';
import { useImports } from './peers';
import type { Schema } from './types';

export type HealthOf = (name: string, summary?: Schema['ServiceSummary']) => Health;

/** Returns the known incidents, and whether the absence of one means that all is well. */
export function useDiagnosis(): Diagnosis {
  const list = useStore(live.incidents);
  const isLost = useStore(live.connection).status === 'lost';
  const window = useStore(live.traffic)?.window;
  const isEarly = window && isWarmingUp(window);
  return useMemo(() => {
    const incidents = list?.incidents ?? [];
    const unknown = (doubt: string): Diagnosis => ({ incidents, state: 'unknown', doubt });
    if (isLost) return unknown('The dashboard has no connection to the servers.');
    if (!list || isEarly === undefined) return { incidents, state: 'loading' };
    if (list.isPartial) return unknown('The details of the incidents could not be loaded.');
    if (list.omitted) return unknown('The server omitted some incidents.');
    if (!isEarly) return { incidents, state: 'known' };
    return { incidents, state: 'loading', doubt: 'The server is waiting for traffic reports.' };
  }, [list, isLost, isEarly]);
}

/** Returns the health of services as the servers judge it. `topology` shows which ones make calls. */
export function useServiceHealth(topology?: Topology): HealthOf {
  const gateways = useGatewayHosts();
  const imports = useImports();
  const diagnosis = useDiagnosis();
  return useMemo(() => {
    const callers = new Set(topology?.edges.map((edge) => edge.src));
    return (name, summary) =>
      serviceHealth(name, { summary, imported: imports.get(name), gateways, callers, diagnosis });
  }, [topology, gateways, imports, diagnosis]);
}
