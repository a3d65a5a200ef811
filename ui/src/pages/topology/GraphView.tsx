import type { Schema } from '../../api/types';
import { latency, percent, plural, rate } from '../../lib/format';
import { splitPeer } from '../../lib/links';
import { failedShare, isNotable, mtlsShare, perSecond, rejectedShare } from '../../lib/traffic';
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
  window: Window;
  metric: Metric;
  selection: Selection;
}

export function GraphView({ graph, window, metric, selection }: Props) {
  return (
    <GraphCanvas
      label="Service graph"
      graph={graph}
      selection={selection}
      describeNode={(node) => describeNode(node, window)}
      describeLink={(link) => describeLink(link, window, metric)}
    />
  );
}

function describeNode(node: GraphNode, window: Window): NodeAppearance {
  const { id, members, stats, health, peer } = node;
  const isGroup = members.length > 1;
  const calls = rate(perSecond(stats.calls, window));
  const isRemoteCaller = Boolean(splitPeer(id));
  let detail = stats.calls ? `${calls} · ${latency(stats.p99_us)}` : 'No mesh callers';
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
    rate: rate(calls),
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
