import { useMemo } from 'preact/hooks';
import { type Health, serviceHealth } from '../lib/health';
import { useStore } from '../lib/store';
import { useGatewayHosts } from './gateways';
import { live } from './live';
import { useImports } from './peers';
import type { Schema } from './types';

export type HealthOf = (name: string, summary?: Schema['ServiceSummary']) => Health;

/** Returns the health of services as the servers judge it. `topology` shows which ones make calls. */
export function useServiceHealth(topology?: Schema['TopologyResponse']): HealthOf {
  const gateways = useGatewayHosts();
  const imports = useImports();
  const incidents = useStore(live.incidents)?.incidents;
  return useMemo(() => {
    const callers = new Set(topology?.edges.map((edge) => edge.src));
    return (name, summary) =>
      serviceHealth(name, { summary, imported: imports.get(name), gateways, callers, incidents });
  }, [topology, gateways, imports, incidents]);
}
