import type { Schema } from '../../api/types';
import { Empty } from '../../components/Notice';
import { plural } from '../../lib/format';
import { GraphCanvas, type NodeAppearance, type Selection } from './GraphCanvas';
import { type NodeGroup, groupNodes, limitLinks, linkNodes } from './model';

const compact = new Intl.NumberFormat('en-US', { notation: 'compact' });

type Services = Record<string, Schema['ProposedService']>;

interface Props {
  services: Services;
  /** The calls that touch `focus`. */
  rules: Schema['ProposedRule'][];
  focus: string;
  selection: Selection;
}

export function ObservedGraph({ services, rules, focus, selection }: Props) {
  const edges = rules.map(({ from, to, connections }) => ({ src: from, dst: to, connections }));
  const nodes = groupNodes(Object.keys(services), edges, focus);
  if (!nodes.length) return <Empty icon="search" title="No service has that name" />;
  const links = linkNodes(nodes, edges).map((link) => ({
    ...link,
    connections: link.edges.reduce((sum, edge) => sum + edge.connections, 0),
  }));
  links.sort((a, b) => b.connections - a.connections);
  const graph = limitLinks(nodes, links);
  return (
    <>
      <GraphCanvas
        label="Observed graph"
        graph={graph}
        selection={selection}
        describeNode={(node) => describeNode(node, services)}
        describeLink={({ from, to, connections }) => ({
          label: `${from} to ${to}: ${plural(connections, 'connection')}`,
          text: compact.format(connections),
          tone: 'neutral',
          width: 1 + Math.log10(1 + connections) / 3,
        })}
      />
      <div class="card-footer">
        <span>
          To switch, run the command above, review its files, and run{' '}
          <code>mesh service adopt --from fleet</code>
        </span>
        <span class="push">
          {nodes.some((node) => node.members.length > 1) && 'Select a group to open it. '}
          {graph.omitted > 0
            ? `${plural(graph.omitted, 'more call')} in the table.`
            : 'Lines show the number of connections.'}
        </span>
      </div>
    </>
  );
}

function describeNode({ id, members }: NodeGroup, services: Services): NodeAppearance {
  const service = Object.hasOwn(services, id) ? services[id] : undefined;
  // A caller that its host's own files declare is only in the rules.
  let detail = members.length > 1 ? plural(members.length, 'service') : 'In a service file';
  if (service) {
    const hosts = plural(Object.keys(service.instances ?? {}).length, 'host');
    detail = `${service.is_adopted ? 'Adopted' : 'Proposed'} · ${hosts}`;
  }
  return { label: `${id}, ${detail}`, detail, tone: service?.is_adopted ? 'good' : 'neutral' };
}
