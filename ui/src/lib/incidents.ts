// Turns the server's incidents into entries of a list of problems.

import type { Schema } from '../api/types';
import { PEER_PROBLEMS } from './health';
import { links } from './links';
import { href } from './router';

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

const AFFECTED_SHOWN_MAX = 12;

/** The tab of a service's page on which a kind of problem shows. */
const TABS: Record<string, string> = {
  failing_requests: 'requests',
  elevated_errors: 'requests',
  slow_responses: '',
  traffic_surge: '',
  traffic_stopped: '',
};

export function incidentProblem(incident: Schema['Incident']): Problem {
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
