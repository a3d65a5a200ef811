import { useApi } from '../../api/query';
import type { Schema } from '../../api/types';
import { Badge } from '../../components/Badge';
import { Card } from '../../components/Card';
import { Code, TomlLine } from '../../components/Code';
import { Loaded } from '../../components/Loaded';
import { Empty } from '../../components/Notice';
import { Table } from '../../components/Table';
import { percent, words } from '../../lib/format';
import type { Tone } from '../../lib/traffic';
import { Source } from '../../widgets/Source';
import type { TabProps } from './tab';

const RULE_TONES: Record<string, Tone> = { allow: 'good', deny: 'bad', limit: 'warn' };

export function Rules({ name, service }: TabProps) {
  const query = useApi('/v1/services/{service}/rules', { service: name }, 'state');
  return (
    <Loaded query={query}>
      {({ routes, rules }) => (
        <>
          <Card title="Routes" hint="The first route that matches is used">
            <RouteTable routes={routes} />
          </Card>
          <div class="columns">
            <Card title="Access rules and rate limits" hint="A deny rule overrides an allow rule">
              {rules.length ? (
                <RuleList rules={rules} />
              ) : (
                <Empty icon="lock" title="No rules">
                  {service.summary.access === 'audit'
                    ? 'Every request is allowed and logged, because the service is in audit mode.'
                    : 'Every request is denied until an allow rule permits it.'}
                </Empty>
              )}
            </Card>
            <Card title="Effective policy">
              {service.policy.trim() ? (
                <Code text={service.policy} numbered={false} />
              ) : (
                <Empty icon="file" title="This service has no policy" />
              )}
            </Card>
          </div>
        </>
      )}
    </Loaded>
  );
}

function RouteTable({ routes }: { routes: Schema['RouteInfo'][] }) {
  return (
    <Table
      label="Routes"
      rows={routes}
      rowKey={(route) => route.id}
      empty={
        <Empty icon="topology" title="No routes">
          Requests are balanced over all healthy instances.
        </Empty>
      }
      columns={[
        {
          title: 'Match',
          cell: ({ matches }) =>
            /\w/.test(matches) ? (
              <TomlLine text={matches} />
            ) : (
              <span class="muted">Any request</span>
            ),
        },
        { title: 'Destinations', cell: ({ targets }) => <Targets targets={targets} /> },
        { title: 'Defined in', cell: (route) => <Source definition={route.definition} /> },
      ]}
    />
  );
}

function Targets({ targets }: Pick<Schema['RouteInfo'], 'targets'>) {
  if (!targets.length) return <span class="muted">The caller’s agent responds</span>;
  const total = targets.reduce((sum, { weight }) => sum + weight, 0);
  return (
    <ul>
      {targets.map(({ service, subset, weight }, index) => (
        <li key={index} class="nowrap">
          <meter aria-label="Share of requests" value={weight} max={total} />
          <span class="name">{service}</span> {subset}{' '}
          <span class="muted">{percent(total ? weight / total : 0)}</span>
        </li>
      ))}
    </ul>
  );
}

function RuleList({ rules }: { rules: Schema['RuleInfo'][] }) {
  return (
    <ul class="list">
      {rules.map(({ id, kind, from, conditions = [], audit, definition }) => (
        <li key={id} class="stack tight">
          <div class="row">
            <Badge tone={RULE_TONES[kind]}>{words(kind)}</Badge>
            <code class="wrap">{id}</code>
            {audit && <Badge>Audit only</Badge>}
            {from.length > 0 && <span class="muted wrap">from {from.join(', ')}</span>}
          </div>
          {conditions.length > 0 && (
            <p class="muted wrap">
              {kind === 'deny' ? 'With' : 'Only with'} {conditions.join(' and ')}
              {kind === 'deny' && ', or if that is unknown'}
            </p>
          )}
          <Source definition={definition} />
        </li>
      ))}
    </ul>
  );
}
