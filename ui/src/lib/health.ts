// Summarizes the health of services and hosts as a word and a color.

import type { Schema } from '../api/types';
import type { Tone } from './traffic';

export interface Health {
  tone: Tone;
  label: string;
  /** Whether it is the cause of an incident that callers have observed. */
  isCause?: boolean;
}

/** By gateway, the number of hosts that run it. A gateway has no endpoints. */
export type GatewayHosts = ReadonlyMap<string, number>;

/** A service of a peer that has a name in this mesh. It has no instances here. */
export type Import = Schema['ImportInfo'] & { peer: string };

export interface HealthInputs {
  summary?: Schema['ServiceSummary'];
  imported?: Import;
  gateways: GatewayHosts;
  /** The services that have made calls lately. */
  callers: ReadonlySet<string>;
  diagnosis: Diagnosis;
}

type Incident = Schema['Incident'];

export interface Diagnosis {
  incidents: Incident[];
  /** Only if it is `known` may something without an incident be reported as fine. */
  state: 'loading' | 'unknown' | 'known';
  /** Why incidents may be missing, as a sentence. */
  doubt?: string;
}

export const UNOBSERVED = {
  loading: { tone: 'neutral', label: 'Checking' },
  unknown: { tone: 'neutral', label: 'Unknown' },
} satisfies Record<string, Health>;

const WARNING_LABELS: Record<string, string> = {
  slow_responses: 'Slow',
  traffic_surge: 'Surging',
  traffic_stopped: 'Silent',
};

export function serviceHealth(name: string, inputs: HealthInputs): Health {
  const { summary, imported, gateways, callers, diagnosis } = inputs;
  const own = worst(diagnosis.incidents.filter(({ problem }) => problem.service === name));
  const isCause = own?.is_observed;
  if (imported?.problem) return { tone: 'bad', label: 'Unusable', isCause };
  const service = imported ? { instances: imported.endpoints, healthy: imported.usable } : summary;
  const isAffected = diagnosis.incidents.some((incident) => affects(incident, name));
  if (service?.instances && !service.healthy) return { tone: 'bad', label: 'Down', isCause };
  if (own?.severity === 'outage') return { tone: 'bad', label: 'Failing', isCause };
  if (own) return { tone: 'warn', label: WARNING_LABELS[own.problem.kind] ?? 'Degraded', isCause };
  if (isAffected) return { tone: 'warn', label: 'Affected' };
  if (service && service.healthy < service.instances) return { tone: 'warn', label: 'Degraded' };
  if (diagnosis.state !== 'known') return UNOBSERVED[diagnosis.state];
  if (!service?.instances) {
    if (summary && gateways.get(name)) return { tone: 'good', label: 'Running' };
    return { tone: 'neutral', label: callers.has(name) ? 'Caller only' : 'No endpoints' };
  }
  return { tone: 'good', label: 'Healthy' };
}

export function affects({ affected }: Incident, service: string): boolean {
  return affected.some(({ name, is_site }) => name === service && !is_site);
}

/** Returns an outage before a warning, and otherwise the first. */
function worst(incidents: Incident[]): Incident | undefined {
  return incidents.find(({ severity }) => severity === 'outage') ?? incidents[0];
}

export interface HostInputs {
  agent?: Schema['AgentStatus'];
  /** Whether the list of agents has been loaded. */
  agents: Diagnosis['state'];
  group?: string;
  diagnosis: Diagnosis;
}

export function hostHealth(node: Schema['Node'], inputs: HostInputs): Health {
  const { agent, agents, group, diagnosis } = inputs;
  const own = worst(
    diagnosis.incidents.filter(({ problem }) => problem.node === node.name && !problem.service),
  );
  if (group && isAbsent(node, agent)) return { tone: 'neutral', label: 'Vanished' };
  if (node.liveness === 'gone') return { tone: 'bad', label: 'Gone' };
  if (node.liveness === 'suspect') return { tone: 'warn', label: 'Suspect' };
  if (agents === 'known' && !agent?.connected) return { tone: 'warn', label: 'Disconnected' };
  if (own?.severity === 'outage') return { tone: 'bad', label: 'Failing' };
  if (node.drained != null) return { tone: 'warn', label: 'Drained' };
  if (own) return { tone: 'warn', label: 'Degraded' };
  if (agents !== 'known') return UNOBSERVED[agents];
  if (diagnosis.state !== 'known') return UNOBSERVED[diagnosis.state];
  return { tone: 'good', label: 'Alive' };
}

/** Returns whether a host is out of contact, other than in a mass failure. */
export function isAbsent(node: Schema['Node'], agent?: Schema['AgentStatus']): boolean {
  return node.liveness === 'gone' || (node.liveness === 'alive' && agent?.connected === false);
}

export const ENDPOINT_HEALTH: Record<Schema['EndpointState'], Health> = {
  // An instance can pass its checks while its requests fail, so it is not called healthy.
  healthy: { tone: 'good', label: 'Passing' },
  suspect: { tone: 'warn', label: 'Suspect' },
  critical: { tone: 'bad', label: 'Critical' },
  draining: { tone: 'warn', label: 'Draining' },
  gone: { tone: 'bad', label: 'Host gone' },
};

/** An endpoint without a port is a pool that starts an instance for the next request. */
export function endpointHealth({
  state,
  port,
}: Pick<Schema['Endpoint'], 'state' | 'port'>): Health {
  return port === 0 ? { tone: 'neutral', label: 'Scaled to zero' } : ENDPOINT_HEALTH[state];
}

/** Returns whether an agent lacks configuration that concerns it. */
export function isBehind(agent: Schema['AgentStatus']): boolean {
  return isBefore(agent.report.applied, agent.wanted);
}

/** Compares two revisions, which are `EPOCH.INDEX`. */
export function isBefore(revision: string, other: string): boolean {
  return revision.localeCompare(other, 'en', { numeric: true }) < 0;
}

export const PEER_PROBLEMS = ['peer_stale', 'standby_broken', 'failed_over', 'peer_policy'];

/** Returns whether a kind of diagnosed problem breaks traffic already, or only will. */
export function problemTone(kind: string): 'bad' | 'warn' {
  const warnings = [
    'site_certificate_expiring',
    'site_order_failing',
    'source_failing',
    'metering_failing',
    'clock_skew',
    'host_warning',
    ...PEER_PROBLEMS,
  ];
  return warnings.includes(kind) ? 'warn' : 'bad';
}
