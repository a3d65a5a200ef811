import { useState } from 'preact/hooks';
import { groupsByHost } from '../../api/groups';
import { live } from '../../api/live';
import { type Query, useApi } from '../../api/query';
import type { Schema } from '../../api/types';
import { Badge } from '../../components/Badge';
import { Card } from '../../components/Card';
import { Icon } from '../../components/Icon';
import { Loaded } from '../../components/Loaded';
import { Prose } from '../../components/Notice';
import { Lasting } from '../../components/Time';
import { now } from '../../lib/clock';
import { useStore } from '../../lib/store';
import './overview.css';
import { type Problem, findProblems } from './problems';

const SHOWN_AT_FIRST = 5;

interface Props {
  services: Query<Schema['ServiceSummary'][]>;
  status?: Schema['ServerStatus'];
}

export function ProblemList({ services, status }: Props) {
  const [expanded, setExpanded] = useState(false);
  const omitted = useStore(live.incidents)?.omitted ?? 0;
  const query = useProblems({ services, status });
  const total = (query.data?.length ?? 0) + omitted;
  return (
    <Card title="Problems" hint={total > 0 && <Badge tone={query.data?.[0]?.tone}>{total}</Badge>}>
      <Loaded query={query}>
        {(problems) => (
          <ul class="list problems">
            {problems.slice(0, expanded ? undefined : SHOWN_AT_FIRST).map((problem, index) => (
              <ProblemItem key={problemKey(problems, index)} {...problem} />
            ))}
            {!problems.length && (
              <li class="good">
                <Icon name="good" />
                <p>No problems found in traffic, hosts, servers or certificates.</p>
              </li>
            )}
          </ul>
        )}
      </Loaded>
      {total > SHOWN_AT_FIRST && (
        <div class="card-footer">
          <button type="button" class="link" onClick={() => setExpanded(!expanded)}>
            {expanded ? 'Show fewer' : `Show ${total - omitted - SHOWN_AT_FIRST} more`}
          </button>
          {omitted > 0 && `The server omitted ${omitted} more.`}
        </div>
      )}
    </Card>
  );
}

/** Identifies a problem while others come and go, so that a focused link keeps its target. */
function problemKey(problems: Problem[], index: number): string {
  const url = problems[index]?.url;
  return `${url} ${problems.slice(0, index).filter((other) => other.url === url).length}`;
}

function useProblems({ services, status }: Props): Query<Problem[]> {
  const diagnosed = useStore(live.incidents)?.incidents;
  const events = useStore(live.events) ?? [];
  const nodes = useApi('/v1/nodes', {}, 'state');
  const agents = useApi('/v1/agents', {}, 'traffic');
  const servers = useApi('/v1/servers', {}, 'traffic');
  const ca = useApi('/v1/ca', {}, 'traffic');
  const groups = useApi('/v1/groups', {}, 'state');
  // An older server has no such route.
  const knowsGroups = Boolean(groups.data ?? groups.error);
  const queries = [services, nodes, agents, servers, ca];
  const failed = queries.find((query) => query.error);
  const problems = findProblems({
    now: now(),
    diagnosed: diagnosed ?? [],
    services: services.data ?? [],
    nodes: (knowsGroups ? nodes.data : undefined) ?? [],
    groups: groupsByHost(groups.data),
    agents: agents.data ?? [],
    servers: servers.data ?? [],
    ca: ca.data,
    events,
    status,
  });
  // "No problems" is true only if every source has answered.
  const isComplete = diagnosed && knowsGroups && queries.every((query) => query.data);
  const data = isComplete || problems.length ? problems : undefined;
  return { data, error: failed?.error, loadedAt: failed?.loadedAt };
}

function ProblemItem({ tone, title, context, detail, since, url }: Problem) {
  return (
    <li>
      <span class={tone} role="img" aria-label={tone === 'bad' ? 'Critical' : 'Warning'}>
        <Icon name={tone} />
      </span>
      <div>
        <a href={url}>
          <Prose text={title} />
        </a>
        {context?.map((line) => (
          <p key={line} class="small">
            {line}
          </p>
        ))}
        {detail && (
          <p class="muted small">
            <Prose text={detail} />
          </p>
        )}
      </div>
      <span class="muted small nowrap">{since != null && <Lasting at={since} />}</span>
    </li>
  );
}
