import { useRef, useState } from 'preact/hooks';
import { groupsByHost } from '../../api/groups';
import { useDiagnosis } from '../../api/health';
import { live } from '../../api/live';
import { type Query, failure, isSettled, useApi } from '../../api/query';
import type { Schema } from '../../api/types';
import { Badge } from '../../components/Badge';
import { Card } from '../../components/Card';
import { Icon } from '../../components/Icon';
import { Skeleton } from '../../components/Loaded';
import { now } from '../../lib/clock';
import { useStore } from '../../lib/store';
import { ProblemItems } from '../../widgets/Problems';
import { type Lags, findProblems, laggingHosts, trackLags } from './problems';

const SHOWN_AT_FIRST = 5;

export function ProblemList({ status }: { status: Query<Schema['ServerStatus']> }) {
  const [expanded, setExpanded] = useState(false);
  const { problems, isLoading, doubt } = useProblems(status);
  const total = problems.length;
  const isComplete = !isLoading && !doubt;
  const badge = <Badge tone={problems[0]?.tone}>{isComplete ? total : `At least ${total}`}</Badge>;
  return (
    <Card title="Problems" hint={total > 0 && badge}>
      <ul class="list problems">
        <ProblemItems problems={problems.slice(0, expanded ? undefined : SHOWN_AT_FIRST)} />
        {doubt && (
          <li class="muted">
            <Icon name="neutral" />
            <p>Problems may be missing from this list. {doubt}</p>
          </li>
        )}
        {isComplete && !total && (
          <li class="good">
            <Icon name="good" />
            <p>No problems found in traffic, hosts, servers or certificates.</p>
          </li>
        )}
      </ul>
      {isLoading && !doubt && !total && <Skeleton />}
      {total > SHOWN_AT_FIRST && (
        <div class="card-footer">
          <button type="button" class="link" onClick={() => setExpanded(!expanded)}>
            {expanded ? 'Show fewer' : `Show ${total - SHOWN_AT_FIRST} more`}
          </button>
        </div>
      )}
    </Card>
  );
}

/** Returns the problems that are known. There are no others only if every source has answered. */
function useProblems(status: Query<Schema['ServerStatus']>) {
  const diagnosed = useStore(live.incidents) ?? undefined;
  const diagnosis = useDiagnosis();
  const nodes = useApi('/v1/nodes', {}, 'state');
  const agents = useApi('/v1/agents', {}, 'always');
  const servers = useApi('/v1/servers', {}, 'traffic');
  const ca = useApi('/v1/ca', {}, 'traffic');
  const groups = useApi('/v1/groups', {}, 'state');
  const lags = useRef<Lags>(new Map());
  lags.current = trackLags(lags.current, agents.data ?? [], agents.loadedAt ?? 0);
  const problems = findProblems({
    now: now(),
    diagnosed,
    nodes: (agents.data && isSettled(groups) ? nodes.data : undefined) ?? [],
    groups: groupsByHost(groups.data),
    agents: agents.data ?? [],
    lagging: laggingHosts(lags.current, agents.loadedAt ?? 0),
    servers: servers.data ?? [],
    ca: ca.data,
    status: status.data,
  });
  const queries = [status, nodes, agents, servers, ca];
  const error = queries.map(failure).find(Boolean);
  return {
    problems,
    isLoading: diagnosis.state !== 'known' || ![...queries, groups].every(isSettled),
    doubt: error ? `A request failed: ${error.message}` : diagnosis.doubt,
  };
}
