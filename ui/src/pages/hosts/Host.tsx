import { groupsByHost } from '../../api/groups';
import { useDiagnosis } from '../../api/health';
import { loadState, useApi } from '../../api/query';
import type { Schema } from '../../api/types';
import { Badge } from '../../components/Badge';
import { Card, Facts } from '../../components/Card';
import { LoadFailure, Loaded } from '../../components/Loaded';
import { Notice, Prose } from '../../components/Notice';
import { Page } from '../../components/Page';
import { Ago } from '../../components/Time';
import { mesh } from '../../lib/command';
import { dateTime } from '../../lib/format';
import { hostHealth, isAbsent, isBehind } from '../../lib/health';
import { href } from '../../lib/router';
import { Expiry } from '../../widgets/Expiry';
import { InstanceTable } from '../../widgets/InstanceTable';
import { HostIncidents } from '../../widgets/Problems';
import { DrainButton } from './DrainButton';
import { ProxyState } from './ProxyState';

type Agent = Schema['AgentStatus'];

export function Host({ name }: { name: string }) {
  const host = useApi('/v1/nodes/{node}', { node: name }, 'state');
  const agents = useApi('/v1/agents', {}, 'always');
  const agent = agents.data?.find(({ node }) => node === name);
  const group = groupsByHost(useApi('/v1/groups', {}, 'state').data).get(name);
  const inputs = { agent, agents: loadState(agents), group, diagnosis: useDiagnosis() };
  const health = host.data && hostHealth(host.data.node, inputs);
  return (
    <Page
      title={name}
      status={health && <Badge tone={health.tone}>{health.label}</Badge>}
      command={mesh('node show', [name])}
      actions={
        <>
          <a class="button" href={href(['events'], { q: name })}>
            Events
          </a>
          {host.data && <DrainButton {...host.data} />}
        </>
      }
    >
      <HostIncidents name={name} />
      <LoadFailure query={agents} of="the state of the agents" />
      <Loaded query={host}>
        {({ node, instances }) => (
          <>
            {group && isAbsent(node, agent) ? (
              <Notice>Group {group} will forget this host unless it returns.</Notice>
            ) : (
              <Warnings node={node} agent={agent} />
            )}
            <Card title="Host">
              <HostFacts node={node} agent={agent} />
            </Card>
            <Card title="Instances">
              <InstanceTable of="host" rows={instances.map((one) => asSeenByCallers(one, node))} />
            </Card>
            {agent?.connected && <ProxyState node={name} />}
          </>
        )}
      </Loaded>
    </Page>
  );
}

/** A host that is gone or drained overrides the health that its instances last reported. */
function asSeenByCallers(instance: Schema['Instance'], node: Schema['Node']) {
  const state = node.liveness === 'gone' ? 'gone' : node.drained != null ? 'draining' : undefined;
  return {
    ...instance,
    endpoint: state && ({ state, subsets: [] } satisfies Partial<Schema['Endpoint']>),
  };
}

function Warnings({ node, agent }: { node: Schema['Node']; agent?: Agent }) {
  return (
    <>
      {(node.liveness !== 'alive' || agent?.connected === false) && (
        <Notice tone="bad">
          The agent was last seen <Ago at={agent?.seen ?? node.last_seen} />. If it is running, it
          keeps its last configuration. On the host, <code>journalctl -u mesh-agent</code> shows why
          it cannot reach the servers.
        </Notice>
      )}
      {node.drained != null && (
        <Notice tone="warn">
          This host is drained and receives no new requests.{' '}
          {node.drained && `Reason: ${node.drained}`}
        </Notice>
      )}
      {agent?.error && (
        <Notice tone="bad">The agent rejected its configuration: {agent.error}</Notice>
      )}
      {agent?.report.exposed.map(({ instance, address }) => (
        <Notice key={address} tone="warn">
          {instance} is reachable at {address} without the agent, so no rule protects it there.
        </Notice>
      ))}
      {agent?.report.warnings.map((text) => (
        <Notice key={text} tone="warn">
          <Prose text={text} />
        </Notice>
      ))}
    </>
  );
}

function HostFacts({ node, agent }: { node: Schema['Node']; agent?: Agent }) {
  const expiries = Object.values(agent?.report.leaves ?? {});
  return (
    <Facts
      facts={{
        Address: `${node.address}, port ${node.port}`,
        Zone: node.zone,
        'May host': node.policy.services.join(', ') || 'No services',
        Joined: dateTime(node.enrolled_at),
        'Agent version': agent?.version,
        Server: agent?.server,
        Configuration: agent && <ConfigState agent={agent} />,
        'Next certificate expiry': expiries.length > 0 && <Expiry at={Math.min(...expiries)} />,
      }}
    />
  );
}

export function ConfigState({ agent }: { agent: Agent }) {
  if (agent.error) return <span class="bad">Rejected</span>;
  if (isBehind(agent)) return <span class="warn">Behind, at {agent.report.applied}</span>;
  return <>{agent.connected ? 'Up to date' : `At ${agent.report.applied}`}</>;
}
