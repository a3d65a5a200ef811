// Collects what is wrong: the server's diagnosis of traffic, and the status of hosts, servers and
// certificates.

import type { Schema } from '../../api/types';
import { plural } from '../../lib/format';
import { PEER_PROBLEMS, isAbsent } from '../../lib/health';
import { links } from '../../lib/links';
import { href } from '../../lib/router';
import { URGENCY } from '../../lib/traffic';

export interface Problem {
  tone: 'bad' | 'warn';
  title: string;
  /** What else is known about it, and whom it affects. */
  context?: string[];
  isObserved?: boolean;
  detail?: string;
  since?: number | null;
  /** The view in which to investigate it. */
  url: string;
}

export interface Inputs {
  now: number;
  diagnosed: Schema['Incident'][];
  services: Schema['ServiceSummary'][];
  nodes: Schema['Node'][];
  /** The group of each host that has one. */
  groups?: Map<string, string>;
  agents: Schema['AgentStatus'][];
  servers: Schema['ServerInfo'][];
  events: Schema['Event'][];
  status?: Schema['ServerStatus'];
  ca?: Schema['CaStatus'];
}

const AFFECTED_SHOWN_MAX = 12;

/** The tab of a service's page on which a kind of problem shows. */
const TABS: Record<string, string> = {
  failing_requests: 'requests',
  elevated_errors: 'requests',
  slow_responses: '',
  traffic_surge: '',
  traffic_stopped: '',
};

/** The warnings of agents that the server already reports as a traffic problem. */
const DIAGNOSED_WARNING =
  /^(instance .* was rejected: |cannot reach |its clock is off |two agents )/;

export function findProblems(inputs: Inputs): Problem[] {
  return [
    ...inputs.nodes.flatMap((node) => hostProblems(node, inputs)),
    ...inputs.diagnosed.map(diagnosedProblem),
    ...inputs.servers.flatMap((server) => serverProblems(server, inputs.now)),
    ...inputs.services.flatMap((service) => instanceProblems(service, inputs)),
    ...(inputs.ca?.warnings ?? []).map((text) => warning(text, href(['certificates']))),
    ...(inputs.status?.warnings ?? []).map((text) => warning(text, href(['cluster']))),
  ].sort(
    (a, b) => Number(!a.isObserved) - Number(!b.isObserved) || URGENCY[a.tone] - URGENCY[b.tone],
  );
}

function warning(title: string, url: string, more?: Partial<Problem>): Problem {
  return { tone: 'warn', title, url, ...more };
}

function diagnosedProblem(incident: Schema['Incident']): Problem {
  const { kind, service, node, message, fix, since } = incident.problem;
  const tab = TABS[kind] ?? 'instances';
  const url = service ? links.service(service, tab) : node ? links.host(node) : href(['events']);
  const isOfSite = kind.startsWith('site_') || message.startsWith('site ');
  return {
    tone: incident.severity === 'outage' ? 'bad' : 'warn',
    context: [...incident.context, ...affectedLine(incident.affected)],
    isObserved: incident.is_observed,
    title: message,
    detail: fix,
    since,
    url: isOfSite ? href(['sites']) : PEER_PROBLEMS.includes(kind) ? href(['peers']) : url,
  };
}

function affectedLine(all: Schema['Affected'][]): string[] {
  const names = all.slice(0, AFFECTED_SHOWN_MAX).map(({ name, is_site, effect }) => {
    return is_site ? `site ${name}` : effect ? `${name} (${effect})` : name;
  });
  const more = all.length > names.length ? `, and ${all.length - names.length} more` : '';
  return names.length ? [`Affected: ${names.join(', ')}${more}`] : [];
}

function hostProblems(node: Schema['Node'], { agents, groups, now }: Inputs): Problem[] {
  const { name, liveness } = node;
  const url = links.host(name);
  const agent = agents.find((agent) => agent.node === name);
  if (groups?.has(name) && isAbsent(node, agent)) return [];
  const problems: Problem[] = [];
  if (liveness !== 'alive' || agent?.connected === false) {
    problems.push({
      tone: liveness === 'gone' ? 'bad' : 'warn',
      title: `Host ${name} is ${liveness === 'alive' ? 'disconnected' : liveness}`,
      detail: 'Its agent has no connection. `journalctl -u mesh-agent` there shows why.',
      since: agent?.seen ?? node.last_seen,
      url,
    });
  }
  if (!agent) return problems;
  const { leaves, exposed, warnings } = agent.report;
  const expired = Object.values(leaves).filter((end) => end <= now);
  if (expired.length) {
    const title = `Host ${name} has ${plural(expired.length, 'expired certificate')}`;
    problems.push({ tone: 'bad', title, since: Math.min(...expired), url });
  }
  if (agent.error) {
    problems.push(warning(`Host ${name} rejected its configuration`, url, { detail: agent.error }));
  }
  for (const { instance, address } of exposed) {
    const detail =
      'No rule protects it there. Set `plaintext = "strict"` or `public = true`, or make it ' +
      'listen on 127.0.0.1 if no caller dials its address.';
    const title = `${instance} on ${name} is reachable at ${address} without its agent`;
    problems.push(warning(title, url, { detail }));
  }
  for (const detail of warnings.filter((text) => !DIAGNOSED_WARNING.test(text))) {
    problems.push(warning(`Host ${name} reports a problem`, url, { detail }));
  }
  return problems;
}

function serverProblems({ name, health }: Schema['ServerInfo'], now: number): Problem[] {
  const url = href(['cluster']);
  if (health?.same_state === false) {
    return [{ tone: 'bad', title: `The state of server ${name} differs from the leader’s`, url }];
  }
  if (health?.well !== false) return [];
  return [warning(`Server ${name} is unhealthy`, url, { since: now - health.for_ms })];
}

function instanceProblems(summary: Schema['ServiceSummary'], inputs: Inputs): Problem[] {
  const { service, instances, healthy, out = [] } = summary;
  const unhealthy = instances - healthy - out.length;
  if (unhealthy <= 0) return [];
  const isReported = ({ problem }: Schema['Incident']) =>
    problem.service === service && problem.kind === 'no_endpoint';
  if (inputs.diagnosed.some(isReported)) return [];
  const event = inputs.events.findLast(
    ({ what, text }) => what === 'instance_critical' && text.includes(` service ${service} is `),
  );
  const title = `Service ${service} has ${plural(unhealthy, 'unhealthy instance')} of ${instances}`;
  return [
    warning(title, links.service(service, 'instances'), {
      since: event?.at,
      detail: event && `${event.subject}: ${event.text}`,
    }),
  ];
}
