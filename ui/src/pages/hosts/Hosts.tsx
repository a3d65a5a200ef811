import { groupsByHost } from '../../api/groups';
import { useDiagnosis } from '../../api/health';
import { loadState, useApi } from '../../api/query';
import { Status } from '../../components/Badge';
import { Filter, useFilter } from '../../components/controls';
import { LoadFailure, Loaded } from '../../components/Loaded';
import { Empty } from '../../components/Notice';
import { Page } from '../../components/Page';
import { Table } from '../../components/Table';
import { Ago } from '../../components/Time';
import { NONE } from '../../lib/format';
import { hostHealth } from '../../lib/health';
import { useRoute } from '../../lib/router';
import { URGENCY } from '../../lib/traffic';
import { HostLink } from '../../widgets/names';
import { ConfigState, Host } from './Host';

export function Hosts() {
  const [, name] = useRoute().path;
  return name ? <Host name={name} /> : <HostList />;
}

function HostList() {
  const matches = useFilter();
  const nodes = useApi('/v1/nodes', {}, 'state');
  const agents = useApi('/v1/agents', {}, 'always');
  const groups = groupsByHost(useApi('/v1/groups', {}, 'state').data);
  const diagnosis = useDiagnosis();
  const byNode = new Map(agents.data?.map((agent) => [agent.node, agent]));
  const rows = (nodes.data ?? [])
    .map((node) => {
      const agent = byNode.get(node.name);
      const group = groups.get(node.name);
      const health = hostHealth(node, { agent, agents: loadState(agents), group, diagnosis });
      return { ...node, agent, group, health };
    })
    .filter((row) => matches(row.name, row.address, row.zone, row.health.label))
    .sort((a, b) => URGENCY[a.health.tone] - URGENCY[b.health.tone]);
  return (
    <Page title="Hosts" description="The machines that run an agent." command="mesh node list">
      <div class="card">
        <div class="card-header">
          <Filter label="Filter hosts" />
        </div>
        <LoadFailure query={agents} of="the state of the agents" />
        <Loaded query={nodes}>
          {(all) => (
            <Table
              label="Hosts"
              rows={rows}
              rowKey={(row) => row.name}
              empty={all.length ? <Empty icon="search" title="No host matches" /> : <NoHosts />}
              columns={[
                {
                  title: 'Host',
                  cell: (row) => <HostLink name={row.name} />,
                  sort: (row) => row.name,
                },
                {
                  title: 'Status',
                  cell: (row) => <Status {...row.health} />,
                  sort: (row) => URGENCY[row.health.tone],
                },
                { title: 'Address', secondary: true, cell: (row) => <code>{row.address}</code> },
                groups.size > 0 && {
                  title: 'Group',
                  secondary: true,
                  cell: (row) => row.group ?? NONE,
                  sort: (row) => row.group ?? '',
                },
                rows.some((row) => row.zone) && {
                  title: 'Zone',
                  secondary: true,
                  cell: (row) => row.zone ?? NONE,
                  sort: (row) => row.zone ?? '',
                },
                {
                  title: 'May host',
                  secondary: true,
                  cell: (row) => row.policy.services.join(', '),
                },
                {
                  title: 'Agent',
                  secondary: true,
                  cell: (row) => row.agent?.version ?? NONE,
                  sort: (row) => row.agent?.version ?? '',
                },
                {
                  title: 'Configuration',
                  secondary: true,
                  cell: ({ agent }) => (agent ? <ConfigState agent={agent} /> : NONE),
                },
                {
                  title: 'Last seen',
                  cell: ({ agent, last_seen }) =>
                    agent?.connected ? 'Connected' : <Ago at={agent?.seen ?? last_seen} />,
                },
              ]}
            />
          )}
        </Loaded>
      </div>
    </Page>
  );
}

function NoHosts() {
  return (
    <Empty icon="host" title="No hosts yet">
      Create a join token with <code>mesh token create --node NAME --service SERVICE</code>, then
      run <code>mesh join</code> on the host.
    </Empty>
  );
}
