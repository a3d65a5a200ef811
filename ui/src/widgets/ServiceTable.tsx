import type { ComponentChildren } from 'preact';
import { useGatewayHosts } from '../api/gateways';
import { useServiceHealth } from '../api/health';
import { useImports } from '../api/peers';
import type { Query } from '../api/query';
import type { Schema } from '../api/types';
import { Status } from '../components/Badge';
import { LoadFailure } from '../components/Loaded';
import { Empty } from '../components/Notice';
import { Table } from '../components/Table';
import { NONE, plural } from '../lib/format';
import { href } from '../lib/router';
import type { Topology } from '../lib/topology';
import { NO_TRAFFIC, URGENCY } from '../lib/traffic';
import { MissingTurns } from './NoTraffic';
import { ServiceLink } from './names';
import { trafficColumns } from './trafficColumns';

interface Props {
  services: Schema['ServiceSummary'][];
  topology: Query<Topology>;
  /** Adds the protocol and the access rules. */
  detailed?: boolean;
  pageSize?: number;
  empty: ComponentChildren;
}

/** Services with their health and inbound traffic, the least healthy first. */
export function ServiceTable({ services, topology: query, detailed = false, ...table }: Props) {
  const topology = query.data;
  const gateways = useGatewayHosts();
  const imports = useImports();
  const healthOf = useServiceHealth(topology);
  const traffic = new Map(topology?.services.map(({ name, stats }) => [name, stats]));
  const rows = services
    .map((summary) => {
      const stats = traffic.get(summary.service) ?? NO_TRAFFIC;
      return {
        ...summary,
        stats,
        health: healthOf(summary.service, summary),
      };
    })
    .sort((a, b) => URGENCY[a.health.tone] - URGENCY[b.health.tone]);
  return (
    <>
      <LoadFailure query={query} of="the traffic" />
      <MissingTurns topology={topology} />
      <Table
        {...table}
        label="Services"
        rows={rows}
        rowKey={(row) => row.service}
        columns={[
          {
            title: 'Service',
            cell: (row) => <ServiceLink name={row.service} />,
            sort: (row) => row.service,
          },
          {
            title: 'Status',
            cell: (row) => <Status {...row.health} />,
            sort: (row) => URGENCY[row.health.tone],
          },
          detailed && { title: 'Protocol', secondary: true, cell: (row) => row.protocol ?? 'tcp' },
          detailed && {
            title: 'Rules',
            secondary: true,
            numeric: true,
            cell: (row) => `${row.rules}${row.access === 'audit' ? ' (audit mode)' : ''}`,
          },
          {
            title: 'Instances',
            numeric: true,
            secondary: true,
            cell: ({ service, healthy, instances }) => {
              const imported = imports.get(service);
              if (imported)
                return `${imported.usable} of ${imported.endpoints} in ${imported.peer}`;
              if (instances) return `${healthy} of ${instances}`;
              const hosts = gateways.get(service);
              return hosts ? plural(hosts, 'host') : NONE;
            },
            sort: (row) => row.instances,
          },
          ...trafficColumns(topology?.window),
        ]}
      />
    </>
  );
}

export function NoServices() {
  return (
    <Empty icon="service" title="No services yet">
      See the <a href={href(['topology', 'observed'])}>observed connections</a> of your hosts, or
      register a service on one: <code>mesh service add web --port 8080</code>
    </Empty>
  );
}
