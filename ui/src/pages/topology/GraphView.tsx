import type { Schema } from '../../api/types';
import { latency, percent, plural } from '../../lib/format';
import { splitPeer } from '../../lib/links';
import type { Topology } from '../../lib/topology';
import {
  failedShare,
  isNotable,
  isWarmingUp,
  mtlsShare,
  perSecond,
  rejectedShare,
} from '../../lib/traffic';
import { activity } from '../../widgets/trafficColumns';
import {
  GraphCanvas,
  type LinkAppearance,
  type NodeAppearance,
  type Selection,
} from './GraphCanvas';
import type { Graph, GraphLink, GraphNode } from './model';

type Window = Schema['Window'];

export const METRICS = { rate: 'Rate', errors: 'Errors', latency: 'p99', mtls: 'mTLS' };
type Metric = keyof typeof METRICS;

interface Props {
  graph: Graph;
  topology: Topology;
  metric: Metric;
  selection: Selection;
}

export function GraphView({ graph, topology, metric, selection }: Props) {
  return (
    <GraphCanvas
      label="Service graph"
      graph={graph}
      selection={selection}
      describeNode={(node) => describeNode(node, topology)}
      describeLink={(link) => describeLink(link, topology.window, metric)}
    />
  );
}

function describeNode(node: GraphNode, { window, lacksTurns }: Topology): NodeAppearance {
  const { id, members, stats, health, peer } = node;
  const isGroup = members.length > 1;
  const calls = activity(stats, window);
  const isRemoteCaller = Boolean(splitPeer(id));
  const isObserved = !lacksTurns && !isWarmingUp(window) && !window.gaps.length;
  let detail = isObserved ? 'No mesh callers' : 'Callers unknown';
  if (stats.open) detail = calls;
  if (stats.calls) detail = `${calls} · ${latency(stats.p99_us)}`;
  if (isRemoteCaller) detail = 'Remote caller';
  if (health.tone === 'bad' || health.tone === 'warn')
    detail = `${health.label}${stats.calls ? ` · ${calls}` : ''}`;
  if (isGroup) detail = `${plural(members.length, 'service')} · ${calls}`;
  const label = isRemoteCaller
    ? `${id}, ${detail}`
    : `${id}${peer ? ` in ${peer}` : ''}, ${health.label}${health.isCause ? ', the cause' : ''}, ${calls}`;
  return { label, detail, peer, tone: health.tone, isCause: health.isCause };
}

function describeLink(link: GraphLink, window: Window, metric: Metric): LinkAppearance {
  const { from, to, stats, edges, tone } = link;
  const calls = perSecond(stats.calls, window);
  const values = {
    rate: activity(stats, window),
    errors: percent(failedShare(stats)),
    latency: latency(stats.p99_us),
    mtls: percent(mtlsShare(edges)),
  };
  const rejected = isNotable(rejectedShare(stats))
    ? `, ${percent(rejectedShare(stats))} rejected`
    : '';
  const label = `${from} to ${to}: ${values.rate}, ${values.errors} errors${rejected}, ${values.mtls} mTLS`;
  return { label, tone, text: values[metric], width: 1.1 + Math.log10(1 + calls) };
}
