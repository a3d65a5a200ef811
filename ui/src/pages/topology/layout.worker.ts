import { Graph, layout } from '@dagrejs/dagre';
import type { Layout, LayoutRequest, Point } from './layout';
import { LABEL, NODE } from './sizes';

const SPACING = { nodesep: 60, edgesep: 24, ranksep: 64, marginx: 24, marginy: 24 };
/** For a graph with many services in one column: closer rows, and more room to fan out. */
const TALL_SPACING = { ...SPACING, nodesep: 16, edgesep: 8, ranksep: 180 };
const TALL_HEIGHT = 800;

onmessage = ({ data }: MessageEvent<LayoutRequest>) => {
  const first = place(data, SPACING);
  const isTall = first.height > Math.max(TALL_HEIGHT, first.width / 2);
  postMessage(isTall ? place(data, TALL_SPACING) : first);
};

function place({ nodes, links }: LayoutRequest, spacing: typeof SPACING): Layout {
  // Dagre keeps nodes in plain objects, where a name such as `constructor` would collide.
  const key = (id: string) => `n${nodes.indexOf(id)}`;
  const connected = new Set(links.flatMap(({ from, to }) => [from, to]));
  const graph = new Graph();
  const size = { rankdir: 'LR', ...spacing, width: 0, height: 0 };
  graph.setGraph(size);
  const boxes = nodes
    .filter((id) => connected.has(id))
    .map((id) => [id, { ...NODE, x: 0, y: 0 }] as const);
  for (const [id, box] of boxes) graph.setNode(key(id), box);
  const lines = links.map((link) => ({
    link,
    ...LABEL,
    labelpos: 'c',
    x: 0,
    y: 0,
    points: [] as Point[],
  }));
  for (const line of lines) graph.setEdge(key(line.link.from), key(line.link.to), line);
  if (boxes.length) layout(graph);

  const result: Layout = {
    width: size.width,
    height: size.height,
    nodes: new Map(boxes.map(([id, { x, y }]) => [id, { x, y }])),
    links: lines.map(({ link, points, x, y }) => ({ ...link, points, label: { x, y } })),
  };
  return addGrid(
    result,
    nodes.filter((id) => !connected.has(id)),
  );
}

/** Adds the nodes without links in rows below the others. Dagre would put them in one column. */
function addGrid(result: Layout, ids: string[]): Layout {
  if (!ids.length) return result;
  const { marginx, marginy } = SPACING;
  const cell = { width: NODE.width + marginx, height: NODE.height + marginy };
  const columns = Math.min(
    ids.length,
    Math.max(5, Math.floor((result.width - marginx) / cell.width)),
  );
  const top = result.height || marginy;
  ids.forEach((id, index) => {
    result.nodes.set(id, {
      x: marginx + (index % columns) * cell.width + NODE.width / 2,
      y: top + Math.floor(index / columns) * cell.height + NODE.height / 2,
    });
  });
  const width = Math.max(result.width, marginx + columns * cell.width);
  return { ...result, width, height: top + Math.ceil(ids.length / columns) * cell.height };
}
