// Turns services and their traffic into a graph of bounded size.

import type { HealthOf } from '../../api/health';
import type { Schema } from '../../api/types';
import type { Health, Import } from '../../lib/health';
import { splitPeer } from '../../lib/links';
import type { Edge, Topology } from '../../lib/topology';
import {
  NO_TRAFFIC,
  type Stats,
  type Tone,
  URGENCY,
  mtlsShare,
  sumStats,
  trafficTone,
} from '../../lib/traffic';
import { type Group, contains, group } from './grouping';

type EdgeEnds = Pick<Edge, 'src' | 'dst'>;

/** Limits that keep the picture readable and its layout fast. */
const NODES_MAX = 30;
const NEIGHBORS_MAX = 20;
const LINKS_MAX = 50;

export interface NodeGroup extends Group {
  /** Whether it is shown only because it talks to the focused services. */
  isNeighbor: boolean;
}

export interface GraphNode extends NodeGroup {
  stats: Stats;
  /** The health of its least healthy member. */
  health: Health;
  /** The peer in which all of its members run. */
  peer?: string;
}

export interface LinkEnds {
  from: string;
  to: string;
}

export interface GraphLink extends LinkEnds {
  edges: Edge[];
  stats: Stats;
  /** The tone of its least healthy edge, so that a busy healthy one does not hide a failing one. */
  tone: Tone;
}

export interface Graph<N = GraphNode, L = GraphLink> {
  nodes: N[];
  links: L[];
  /** The number of links that were left out. They are the healthiest and quietest ones. */
  omitted: number;
}

/** Returns the edges in use that touch the service or group `focus`, if there is one. */
export function edgesInFocus(edges: Edge[], focus: string): Edge[] {
  const touches = ({ src, dst }: Edge) => !focus || contains(focus, src) || contains(focus, dst);
  return edges.filter(
    (edge) => (edge.stats.calls > 0 || Boolean(edge.stats.open)) && touches(edge),
  );
}

export function buildGraph(
  services: Schema['ServiceSummary'][],
  topology: Topology,
  focus: string,
  healthOf: HealthOf,
  imports: ReadonlyMap<string, Import>,
): Graph {
  const edges = edgesInFocus(topology.edges, focus);
  const summaries = new Map(services.map((summary) => [summary.service, summary]));
  const inbound = new Map(topology.services.map(({ name, stats }) => [name, stats]));

  const toNode = ({ id, members, isNeighbor }: NodeGroup): GraphNode => {
    const stats = members.map((name) => inbound.get(name) ?? NO_TRAFFIC);
    const health = members
      .map((name) => healthOf(name, summaries.get(name)))
      .reduce((a, b) => (urgency(b) < urgency(a) ? b : a));
    const peers = new Set(members.map((name) => imports.get(name)?.peer ?? splitPeer(name)?.peer));
    const peer = peers.size === 1 ? [...peers][0] : undefined;
    return { id, members, stats: sumStats(stats), health, isNeighbor, peer };
  };
  const nodes = groupNodes([...summaries.keys()], edges, focus).map(toNode);

  const links = linkNodes(nodes, edges).map((link) => ({
    ...link,
    stats: sumStats(link.edges.map((edge) => edge.stats)),
    tone: link.edges.map(edgeTone).reduce((a, b) => (URGENCY[b] < URGENCY[a] ? b : a)),
  }));
  links.sort((a, b) => URGENCY[a.tone] - URGENCY[b.tone] || b.stats.calls - a.stats.calls);
  return limitLinks(nodes, links);
}

/** Groups the services in `focus`, and separately the other ends of `edges`. */
export function groupNodes(services: string[], edges: EdgeEnds[], focus: string): NodeGroup[] {
  const isFocused = (name: string) => !focus || contains(focus, name);
  const ends = edges.flatMap(({ src, dst }) => [src, dst]);
  const names = [...new Set([...services.filter(isFocused), ...ends])];
  const neighbors = names.filter((name) => !isFocused(name));
  return [
    ...group(names.filter(isFocused), NODES_MAX).map((node) => ({ ...node, isNeighbor: false })),
    ...group(neighbors, NEIGHBORS_MAX).map((node) => ({ ...node, isNeighbor: true })),
  ];
}

/** Returns a graph with the first of `links`, which are sorted by importance. */
export function limitLinks<N, L extends LinkEnds>(nodes: N[], links: L[]): Graph<N, L> {
  // The order by name keeps the layout the same while rates change.
  const kept = links.slice(0, LINKS_MAX).sort((a, b) => linkId(a).localeCompare(linkId(b)));
  return { nodes, links: kept, omitted: links.length - kept.length };
}

function urgency({ tone, isCause }: Health): number {
  return URGENCY[tone] - (isCause ? 2 : 0);
}

export function linkId({ from, to }: LinkEnds): string {
  return `${from} ${to}`;
}

/** Bundles the edges between each pair of nodes into one link. */
export function linkNodes<E extends EdgeEnds>(nodes: Group[], edges: E[]) {
  const nodeOf = new Map(nodes.flatMap(({ id, members }) => members.map((name) => [name, id])));
  const links = new Map<string, LinkEnds & { edges: E[] }>();
  for (const edge of edges) {
    const ends = { from: nodeOf.get(edge.src) ?? '', to: nodeOf.get(edge.dst) ?? '' };
    // Traffic inside a group appears when the group is opened.
    if (ends.from === ends.to && ends.from !== edge.src) continue;
    const link = links.get(linkId(ends)) ?? { ...ends, edges: [] };
    link.edges.push(edge);
    links.set(linkId(ends), link);
  }
  return [...links.values()];
}

function edgeTone(edge: Edge): Tone {
  const tone = trafficTone(edge.stats);
  return tone === 'good' && (mtlsShare([edge]) ?? 1) < 1 ? 'warn' : tone;
}
