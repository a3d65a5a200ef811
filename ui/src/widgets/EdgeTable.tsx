import { Table } from '../components/Table';
import { percent } from '../lib/format';
import { links } from '../lib/links';
import type { Edge, Topology } from '../lib/topology';
import { URGENCY, mtlsShare, trafficTone } from '../lib/traffic';
import { ServiceLink } from './names';
import { NoTraffic } from './NoTraffic';
import { trafficColumns } from './trafficColumns';

interface Props {
  label: string;
  edges: Edge[];
  /** The topology that the edges are from. */
  topology: Topology;
  /** Omits the column of the end that all edges share. */
  omit?: 'src' | 'dst';
}

/** Traffic between pairs of services, the least healthy first. */
export function EdgeTable({ label, edges, topology, omit }: Props) {
  const { window, lacksTurns } = topology;
  const urgency = (edge: Edge) => URGENCY[trafficTone(edge.stats)];
  const end = (title: string, key: 'src' | 'dst') =>
    key !== omit && {
      title,
      cell: (edge: Edge) => <ServiceLink name={edge[key]} />,
      sort: (edge: Edge) => edge[key],
    };
  return (
    <Table
      label={label}
      rows={edges.toSorted((a, b) => urgency(a) - urgency(b))}
      rowKey={(edge) => `${edge.src} ${edge.dst}`}
      empty={
        <NoTraffic window={window} of={lacksTurns ? 'requests or new connections' : 'traffic'} />
      }
      columns={[
        end('From', 'src'),
        end('To', 'dst'),
        ...trafficColumns<Edge>(window),
        {
          title: 'mTLS',
          numeric: true,
          secondary: true,
          cell: (edge) => <MtlsShare edges={[edge]} />,
          sort: (edge) => mtlsShare([edge]) ?? 2,
        },
        {
          title: 'Details',
          actions: true,
          cell: (edge) => <a href={links.edge(edge.src, edge.dst)}>Inspect</a>,
        },
      ]}
    />
  );
}

export function MtlsShare({ edges }: { edges: Edge[] }) {
  const share = mtlsShare(edges);
  return <span class={share !== null && share < 1 ? 'warn' : undefined}>{percent(share)}</span>;
}
