// Lists the problems that `mesh status` counts, one entry for each of its entries. What that command
// prints as a note, or not at all, is not listed. The rules are those of `cli/src/commands/status`.
//
// The command also queries each server directly. A browser cannot, so it uses the leader's view of
// the other servers, and knows the backups and the certificate of only the server that responds.

import type { Schema } from '../../api/types';
import { plural } from '../../lib/format';
import { isBehind, isBefore } from '../../lib/health';
import { links } from '../../lib/links';
import { href } from '../../lib/router';
import { URGENCY } from '../../lib/traffic';
import { type Problem, incidentProblem } from '../../lib/incidents';

type Agent = Schema['AgentStatus'];

export interface Inputs {
  now: number;
  diagnosed?: Schema['IncidentList'];
  nodes: Schema['Node'][];
  /** The group of each host that has one. */
  groups?: Map<string, string>;
  agents: Agent[];
  /** The hosts whose agents have been behind for so long that no change is merely on its way. */
  lagging: ReadonlySet<string>;
  servers: Schema['ServerInfo'][];
  status?: Schema['ServerStatus'];
  ca?: Schema['CaStatus'];
}

/** The default lifetime of a certificate. */
const DAY_MS = 86_400_000;
/** A certificate's renewal is overdue once less than this share of its lifetime is left. */
const OVERDUE_SHARE = 1 / 4;
const SERVER_SILENT_MS = 5000;
const CLOCK_SKEW_MS_MAX = 30_000;
const BACKUP_GRACE_MS = 300_000;
/** How long an agent may take to apply a change. */
const CATCH_UP_MS = 5000;

/** The warnings of agents that the server already reports as a traffic problem. */
const DIAGNOSED_WARNING =
  /^(instance .* was rejected: |cannot reach \S+ at |its clock is off by |two agents are running )/;

export function findProblems(inputs: Inputs): Problem[] {
  const { diagnosed, ca, status } = inputs;
  const omitted = diagnosed?.omitted ? [diagnosed.omitted] : [];
  return [
    ...hostProblems(inputs),
    ...(diagnosed?.incidents ?? []).map(incidentProblem),
    ...serverProblems(inputs),
    ...(ca?.warnings ?? []).map((text) => warning(text, href(['certificates']))),
    ...(status?.warnings ?? []).map((text) => warning(text, href(['cluster']))),
    ...omitted.map((count) =>
      warning(`The server omitted ${plural(count, 'further traffic problem')}`, href(['services'])),
    ),
  ].sort(
    (a, b) => URGENCY[a.tone] - URGENCY[b.tone] || Number(!a.isObserved) - Number(!b.isObserved),
  );
}

/** By host, the revision that its agent lacks, and when that was first seen. */
export type Lags = ReadonlyMap<string, { wanted: string; since: number }>;

/** Updates `lags` with the agents as they were at `at`. A lag ends when its revision is applied. */
export function trackLags(lags: Lags, agents: Agent[], at: number): Lags {
  return new Map(
    agents.filter(isBehind).map(({ node, report, wanted }) => {
      const lag = lags.get(node);
      return [node, lag && isBefore(report.applied, lag.wanted) ? lag : { wanted, since: at }];
    }),
  );
}

export function laggingHosts(lags: Lags, at: number): Set<string> {
  return new Set(
    [...lags].filter(([, lag]) => at - lag.since >= CATCH_UP_MS).map(([node]) => node),
  );
}

function warning(title: string, url: string, more?: Partial<Problem>): Problem {
  return { tone: 'warn', title, url, ...more };
}

function hostProblems(inputs: Inputs): Problem[] {
  const agents = new Map(inputs.agents.map((agent) => [agent.node, agent]));
  // A host is expected to be offline while it is drained, or if it belongs to a group.
  const isExcused = ({ name, liveness, drained }: Schema['Node']) =>
    !agents.get(name)?.connected &&
    (drained != null || (inputs.groups?.has(name) && liveness !== 'suspect'));
  const nodes = inputs.nodes.filter((node) => !isExcused(node));
  const problems = nodes.flatMap((node) => {
    const agent = agents.get(node.name);
    return [...contactProblems(node, agent), ...(agent ? agentProblems(agent, inputs) : [])];
  });
  const suspects = nodes.filter(({ liveness }) => liveness === 'suspect').length;
  if (suspects) {
    const title = `${plural(suspects, 'host')} lost contact along with many others`;
    const detail = 'They may still be running. If they are gone, run `mesh node accept-loss`.';
    problems.push(warning(title, href(['hosts']), { detail }));
  }
  return problems;
}

function contactProblems({ name, liveness, last_seen }: Schema['Node'], agent?: Agent): Problem[] {
  if (agent?.connected) return [];
  const title = `Host ${name} is ${liveness === 'alive' ? 'disconnected' : liveness}`;
  const detail = 'Its agent has no connection. `journalctl -u mesh-agent` there shows why.';
  return [warning(title, links.host(name), { detail, since: agent?.seen ?? last_seen })];
}

function agentProblems(agent: Agent, { now, ca, lagging }: Inputs): Problem[] {
  const { node: name, connected, error, report } = agent;
  const url = links.host(name);
  const problems: Problem[] = [];
  if (isBehind(agent) && (lagging.has(name) || error || !connected)) {
    const detail = `It has revision ${report.applied}, and needs ${agent.wanted}.`;
    problems.push(warning(`The configuration of host ${name} is behind`, url, { detail }));
  }
  if (error) {
    problems.push(warning(`Host ${name} rejected its configuration`, url, { detail: error }));
  }
  const lifetime = ca?.agent_leaf_seconds ? ca.agent_leaf_seconds * 1000 : DAY_MS;
  for (const [id, end] of Object.entries(report.leaves)) {
    const certificate = `The certificate of ${id} on ${name}`;
    if (end <= now) {
      const tone = connected ? 'bad' : 'warn';
      problems.push({ tone, title: `${certificate} has expired`, since: end, url });
    } else if (end - now < lifetime * OVERDUE_SHARE) {
      problems.push(warning(`${certificate} is overdue for renewal`, url));
    }
  }
  for (const instance of new Set(report.exposed.map((port) => port.instance))) {
    const ports = report.exposed.filter((port) => port.instance === instance);
    const addresses = ports.map((port) => port.address).join(', ');
    const detail =
      'No rule protects it there. Set `plaintext = "strict"` or `public = true`, or make it ' +
      'listen on 127.0.0.1 if no caller dials its address.';
    const title = `${instance} on ${name} is reachable at ${addresses} without its agent`;
    problems.push(warning(title, url, { detail }));
  }
  for (const detail of report.warnings.filter((text) => !DIAGNOSED_WARNING.test(text))) {
    problems.push(warning(`Host ${name} reports a problem`, url, { detail }));
  }
  return problems;
}

function serverProblems({ servers, status, now }: Inputs): Problem[] {
  const titles = divergence(servers);
  for (const { name, health } of servers) {
    if (!health) continue;
    if (health.silent_ms >= SERVER_SILENT_MS) {
      titles.push(`Server ${name} does not respond to the leader`);
    }
    if (Math.abs(health.clock_off_ms ?? 0) > CLOCK_SKEW_MS_MAX) {
      titles.push(`The clock of server ${name} is off, so it issues no certificates`);
    }
  }
  if (status) titles.push(...respondingServer(status, now));
  return titles.map((title) => warning(title, href(['cluster'])));
}

/** Servers that a majority outvotes are a problem each. Without a majority, they are one problem. */
function divergence(servers: Schema['ServerInfo'][]): string[] {
  const names = servers
    .filter(({ health }) => health?.same_state === false)
    .map(({ name }) => name);
  const voters = servers.filter(({ voter }) => voter);
  const agreeing = voters.filter(({ health }) => health?.same_state).length;
  const subjects = agreeing * 2 > voters.length || !names.length ? names : [names.join(', ')];
  return subjects.map((subject) => `The state of server ${subject} differs from the leader’s`);
}

function respondingServer(status: Schema['ServerStatus'], now: number): string[] {
  const { server, leader, backups, certificate_ends } = status;
  const titles = leader ? [] : ['The servers have no leader, so writes are unavailable'];
  if (backups?.error) {
    titles.push(`The last scheduled backup of server ${server} failed: ${backups.error}`);
  } else if (backups?.last) {
    const isOverdue = now - backups.last.at > 2 * backups.every_seconds * 1000 + BACKUP_GRACE_MS;
    if (isOverdue) titles.push(`The scheduled backup of server ${server} is overdue`);
  }
  if (certificate_ends != null && certificate_ends - now < DAY_MS * OVERDUE_SHARE) {
    titles.push(`The certificate of server ${server} is overdue for renewal`);
  }
  return titles;
}
