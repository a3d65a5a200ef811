// Turns services and their traffic into a graph of bounded size.

import type { HealthOf } from '../../api/health';
import type { Schema } from '../../api/types';
import type { Health, Import } from '../../lib/health';
import { splitPeer } from '../../lib/links';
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

type Edge = Schema['TopologyEdge'];

/** Limits that keep the picture readable and its layout fast. */
const NODES_MAX = 30;
const NEIGHBORS_MAX = 20;
const LINKS_MAX = 50;

export interface GraphNode extends Group {
  stats: Stats;
  /** The health of its least healthy member. */
  health: Health;
  /** Whether it is shown only because it talks to the focused services. */
  isNeighbor: boolean;
  /** The peer in which all of its members run. */
  peer?: string;
}

export interface GraphLink {
  from: string;
  to: string;
  edges: Edge[];
  stats: Stats;
  /** The tone of its least healthy edge, so that a busy healthy one does not hide a failing one. */
  tone: Tone;
}

export interface Graph {
  nodes: GraphNode[];
  links: GraphLink[];
  /** The number of links that were left out. They are the healthiest and quietest ones. */
  omitted: number;
}

/** Returns the edges that have traffic and touch the service or group `focus`, if there is one. */
export function edgesInFocus(edges: Edge[], focus: string): Edge[] {
  const touches = ({ src, dst }: Edge) => !focus || contains(focus, src) || contains(focus, dst);
  return edges.filter((edge) => edge.stats.calls > 0 && touches(edge));
}

export function buildGraph(
  services: Schema['ServiceSummary'][],
  topology: Schema['TopologyResponse'],
  focus: string,
  healthOf: HealthOf,
  imports: ReadonlyMap<string, Import>,
): Graph {
  const edges = edgesInFocus(topology.edges, focus);
  const summaries = new Map(services.map((summary) => [summary.service, summary]));
  const inbound = new Map(topology.services.map(({ name, stats }) => [name, stats]));
  const isFocused = (name: string) => !focus || contains(focus, name);
  const ends = edges.flatMap(({ src, dst }) => [src, dst]);
  const names = [...new Set([...[...summaries.keys()].filter(isFocused), ...ends])];

  const toNode = ({ id, members }: Group, isNeighbor: boolean): GraphNode => {
    const stats = members.map((name) => inbound.get(name) ?? NO_TRAFFIC);
    const health = members
      .map((name) => healthOf(name, summaries.get(name)))
      .reduce((a, b) => (urgency(b) < urgency(a) ? b : a));
    const peers = new Set(members.map((name) => imports.get(name)?.peer ?? splitPeer(name)?.peer));
    const peer = peers.size === 1 ? [...peers][0] : undefined;
    return { id, members, stats: sumStats(stats), health, isNeighbor, peer };
  };
  const neighbors = names.filter((name) => !isFocused(name));
  const nodes = [
    ...group(names.filter(isFocused), NODES_MAX).map((one) => toNode(one, false)),
    ...group(neighbors, NEIGHBORS_MAX).map((one) => toNode(one, true)),
  ];

  const links = linkNodes(nodes, edges);
  links.sort((a, b) => URGENCY[a.tone] - URGENCY[b.tone] || b.stats.calls - a.stats.calls);
  // The order by name keeps the layout the same while rates change.
  const kept = links.slice(0, LINKS_MAX).sort((a, b) => linkId(a).localeCompare(linkId(b)));
  return { nodes, links: kept, omitted: links.length - kept.length };
}

function urgency({ tone, isCause }: Health): number {
  return URGENCY[tone] - (isCause ? 2 : 0);
}

export function linkId({ from, to }: { from: string; to: string }): string {
  return `${from} ${to}`;
}

function linkNodes(nodes: GraphNode[], edges: Edge[]): GraphLink[] {
  const nodeOf = new Map(nodes.flatMap(({ id, members }) => members.map((name) => [name, id])));
  const links = new Map<string, Pick<GraphLink, 'from' | 'to' | 'edges'>>();
  for (const edge of edges) {
    const ends = { from: nodeOf.get(edge.src) ?? '', to: nodeOf.get(edge.dst) ?? '' };
    // Traffic inside a group appears when the group is opened.
    if (ends.from === ends.to && ends.from !== edge.src) continue;
    const link = links.get(linkId(ends)) ?? { ...ends, edges: [] };
    link.edges.push(edge);
    links.set(linkId(ends), link);
  }
  return [...links.values()].map((link) => ({
    ...link,
    stats: sumStats(link.edges.map((edge) => edge.stats)),
    tone: link.edges.map(edgeTone).reduce((a, b) => (URGENCY[b] < URGENCY[a] ? b : a)),
  }));
}

function edgeTone(edge: Edge): Tone {
  const tone = trafficTone(edge.stats);
  return tone === 'good' && (mtlsShare([edge]) ?? 1) < 1 ? 'warn' : tone;
}
