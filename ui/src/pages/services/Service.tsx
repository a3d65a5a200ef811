import type { ComponentType } from 'preact';
import { useGatewayHosts } from '../../api/gateways';
import { useServiceHealth } from '../../api/health';
import { useImports } from '../../api/peers';
import { useApi } from '../../api/query';
import { useTopology } from '../../api/topology';
import type { Schema } from '../../api/types';
import { Badge } from '../../components/Badge';
import { Icon } from '../../components/Icon';
import { Loaded } from '../../components/Loaded';
import { NotFound } from '../../components/NotFound';
import { Page, Tabs } from '../../components/Page';
import { type Range, TimeRange, useRange } from '../../components/TimeRange';
import { mesh } from '../../lib/command';
import { plural } from '../../lib/format';
import { type GatewayHosts, type Import, endpointHealth } from '../../lib/health';
import { links } from '../../lib/links';
import { href } from '../../lib/router';
import { ServiceIncidents } from '../../widgets/Problems';
import { Instances } from './Instances';
import { Requests } from './Requests';
import { Rules } from './Rules';
import { Scaling } from './Scaling';
import type { TabProps } from './tab';
import { Traffic, useGrouping } from './Traffic';

interface Tab {
  path: string;
  label: string;
  component: ComponentType<TabProps>;
  command: (name: string, view: { since: Range; by: string }) => string;
  /** Whether the tab's content depends on the time range. */
  timed?: boolean;
}

const TABS: Tab[] = [
  {
    path: '',
    label: 'Traffic',
    component: Traffic,
    command: (name, view) => mesh('traffic stat', [name], view),
    timed: true,
  },
  {
    path: 'requests',
    label: 'Requests',
    component: Requests,
    command: (name) => mesh('traffic top', [name]),
    timed: true,
  },
  {
    path: 'instances',
    label: 'Instances',
    component: Instances,
    command: (name) => mesh('service show', [name]),
  },
  {
    path: 'scaling',
    label: 'Scaling',
    component: Scaling,
    command: (name) => mesh('scale why', [name]),
    timed: true,
  },
  {
    path: 'rules',
    label: 'Routes and rules',
    component: Rules,
    command: (name) => mesh('policy get', [`service.${name}`]),
  },
];

export function Service({ name, tab: path }: { name: string; tab: string }) {
  const since = useRange();
  const by = useGrouping();
  const service = useApi('/v1/services/{service}', { service: name }, 'state');
  const topology = useTopology({ service: name, since });
  const gateways = useGatewayHosts();
  const healthOf = useServiceHealth(topology.data);
  const imported = useImports().get(name);
  const tab = TABS.find((tab) => tab.path === path);
  if (!tab) return <NotFound />;

  const overall = service.data && healthOf(name, service.data.summary);
  const idlePool = service.data?.endpoints.find(({ port }) => port === 0);
  const health = idlePool && overall?.tone === 'neutral' ? endpointHealth(idlePool) : overall;
  const tabs = TABS.map(({ label, path }) => ({
    label,
    href: links.service(name, path),
    current: path === tab.path,
  }));
  return (
    <Page
      title={name}
      status={health && <Badge tone={health.tone}>{health.label}</Badge>}
      description={service.data ? describe(service.data.summary, gateways, imported) : '\u00a0'}
      command={tab.command(name, { since, by })}
      actions={
        <>
          <a class="button" href={href(['topology'], { focus: name })}>
            <Icon name="topology" /> Graph
          </a>
          <a class="button" href={links.tap(name)}>
            <Icon name="tap" /> Tap
          </a>
          {tab.timed && <TimeRange value={since} />}
        </>
      }
      tabs={<Tabs label="Service" tabs={tabs} />}
    >
      <ServiceIncidents name={name} />
      <Loaded query={service}>
        {(data) => <tab.component name={name} service={data} since={since} topology={topology} />}
      </Loaded>
    </Page>
  );
}

function describe(
  summary: Schema['ServiceSummary'],
  gateways: GatewayHosts,
  imported?: Import,
): string {
  const { service, protocol, healthy, instances, access } = summary;
  const hosts = instances ? undefined : gateways.get(service);
  const label = (protocol ?? 'tcp').toUpperCase().replace('GRPC', 'gRPC');
  if (imported) {
    const usable = `${imported.usable} of ${plural(imported.endpoints, 'endpoint')} usable`;
    return `${label} · imports ${imported.service}@${imported.peer} · ${imported.problem ?? usable}`;
  }
  return [
    label,
    hosts
      ? `gateway on ${plural(hosts, 'host')}`
      : `${healthy} of ${plural(instances, 'instance')} passing checks`,
    access === 'audit' ? 'audit mode' : 'access rules enforced',
  ].join(' · ');
}
