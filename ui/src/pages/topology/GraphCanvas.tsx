// Draws a graph of services. The caller says what each node and link shows.

import { Skeleton } from '../../components/Loaded';
import { Empty } from '../../components/Notice';
import { withParams } from '../../lib/router';
import type { Tone } from '../../lib/traffic';
import { type Layout, type Point, useLayout } from './layout';
import { type Graph, type LinkEnds, type NodeGroup, linkId } from './model';
import { LABEL, NODE } from './sizes';
import { Viewport } from './Viewport';

const NAME_CHARS_MAX = 14;

export interface Selection {
  node: string;
  from: string;
  to: string;
}

export interface NodeAppearance {
  /** The accessible name. */
  label: string;
  /** The line below the name. */
  detail: string;
  tone: Tone;
  peer?: string;
  isCause?: boolean;
}

export interface LinkAppearance {
  /** The accessible name and tooltip. */
  label: string;
  /** The value shown on the line. */
  text: string;
  tone: Tone;
  width: number;
}

interface Props<N, L> {
  label: string;
  graph: Graph<N, L>;
  selection: Selection;
  describeNode: (node: N) => NodeAppearance;
  describeLink: (link: L) => LinkAppearance;
}

export function GraphCanvas<N extends NodeGroup, L extends LinkEnds>(props: Props<N, L>) {
  const { label, graph, selection, describeNode, describeLink } = props;
  const layout = useLayout(graph);
  if (!layout) return <Skeleton />;
  if (layout === 'failed') {
    return (
      <Empty icon="bad" title="The graph could not be drawn">
        Reload the page, or use the table.
      </Empty>
    );
  }
  const links = new Map(graph.links.map((link) => [linkId(link), link]));
  const isSelected = (link: L) =>
    linkId(link) === linkId(selection) || [link.from, link.to].includes(selection.node);
  const hasSelection = graph.links.some(isSelected);
  return (
    <Viewport label={label} width={layout.width} height={layout.height}>
      {layout.links.map((line) => {
        const link = links.get(linkId(line));
        if (!link) return null;
        const emphasis = isSelected(link) ? 'selected' : hasSelection ? 'faded' : '';
        return <Link key={linkId(line)} {...describeLink(link)} {...{ line, layout, emphasis }} />;
      })}
      {graph.nodes.map((node) => {
        const at = layout.nodes.get(node.id);
        const isSelected = [selection.node, selection.from, selection.to].includes(node.id);
        return at && <Node key={node.id} {...describeNode(node)} {...{ node, at, isSelected }} />;
      })}
    </Viewport>
  );
}

interface NodeProps extends NodeAppearance {
  node: NodeGroup;
  at: Point;
  isSelected: boolean;
}

function Node({ node, at, isSelected, label, detail, tone, peer, isCause }: NodeProps) {
  const { id, members } = node;
  const isGroup = members.length > 1;
  const target = isGroup ? { focus: id, node: null } : { node: isSelected ? null : id };
  return (
    <a
      class={`node ${tone} ${isSelected ? 'selected' : ''} ${node.isNeighbor ? 'neighbor' : ''}`}
      href={withParams({ ...target, from: null, to: null })}
    >
      <g
        role="img"
        aria-label={label}
        transform={`translate(${at.x - NODE.width / 2} ${at.y - NODE.height / 2})`}
      >
        <title>{id}</title>
        {isGroup && <rect {...NODE} x={4} y={-4} rx={8} />}
        <rect {...NODE} rx={8} stroke-dasharray={peer && '5 3'} />
        {peer && (
          <text class="peer" x={NODE.width - 10} y={3.5}>
            {abbreviate(peer)}
          </text>
        )}
        {isCause && (
          <text class="cause" x={10} y={3.5}>
            Cause
          </text>
        )}
        <circle cx={15} cy={16} r={4} />
        <text class="title" x={25} y={20.5}>
          {abbreviate(id)}
        </text>
        <text x={11} y={38}>
          {detail}
        </text>
      </g>
    </a>
  );
}

/** Shortens a name in the middle, because related names share their start. */
function abbreviate(name: string): string {
  return name.length > NAME_CHARS_MAX
    ? `${name.slice(0, 6)}…${name.slice(7 - NAME_CHARS_MAX)}`
    : name;
}

interface LinkProps extends LinkAppearance {
  line: Layout['links'][number];
  layout: Layout;
  emphasis: string;
}

function Link({ line, layout, emphasis, label, text, tone, width }: LinkProps) {
  const { from, to } = line;
  const { path, arrow } = course(line, layout);
  return (
    <a class={`edge ${tone} ${emphasis}`} href={withParams({ from, to, node: null })}>
      <g role="img">
        <title>{label}</title>
        <path class="hit" d={path} />
        <path class="line" d={path} stroke-width={Math.min(4, width)} />
        <path class="arrow" d={arrow} />
        <g transform={`translate(${line.label.x} ${line.label.y})`}>
          <rect {...LABEL} x={-LABEL.width / 2} y={-LABEL.height / 2} rx={LABEL.height / 2} />
          <text y={4}>{text}</text>
        </g>
      </g>
    </a>
  );
}

/** Returns a smooth path that leaves and enters nodes horizontally, and its arrowhead. */
function course({ from, to, points, label }: Layout['links'][number], { nodes }: Layout) {
  const [source = label, target = label] = [nodes.get(from), nodes.get(to)];
  const direction = target.x < source.x ? -1 : 1;
  // A link runs level through a column of labels, so that it crosses no other link's label.
  const level = ({ x, y }: Point) =>
    [-1, 1].map((side) => ({ x: x + (side * direction * LABEL.width) / 2, y }));
  const middle = from === to ? [label] : points.slice(1, -1).flatMap(level);
  // Links fan out along a node's side, in the order in which they approach it.
  const port = (node: Point, side: number, toward = node): Point => ({
    x: node.x + (side * NODE.width) / 2,
    y: node.y + 16 * Math.tanh((toward.y - node.y) / 90),
  });
  const start = port(source, direction, middle[0]);
  const tip = port(target, -direction, middle.at(-1));
  const end = { x: tip.x - 7 * direction, y: tip.y };
  let path = `M${start.x} ${start.y}`;
  let previous = start;
  for (const point of [...middle, end]) {
    const x = (previous.x + point.x) / 2;
    path += `C${x} ${previous.y} ${x} ${point.y} ${point.x} ${point.y}`;
    previous = point;
  }
  return { path, arrow: `M${tip.x} ${tip.y}L${end.x} ${end.y - 4}v8z` };
}
