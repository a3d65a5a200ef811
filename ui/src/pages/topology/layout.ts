// Lays out the graph in a worker, and only when its nodes or links change.

import { useEffect, useState } from 'preact/hooks';
import type { Graph, LinkEnds, NodeGroup } from './model';

export interface Point {
  x: number;
  y: number;
}

export interface LayoutRequest {
  nodes: string[];
  links: { from: string; to: string }[];
}

export interface Layout {
  width: number;
  height: number;
  /** The center of each node, by id. */
  nodes: Map<string, Point>;
  /** The course of each link and the center of its label. */
  links: { from: string; to: string; points: Point[]; label: Point }[];
}

/** Returns the latest layout, which can be that of an earlier graph for a moment. */
export function useLayout({
  nodes,
  links,
}: Graph<NodeGroup, LinkEnds>): Layout | 'failed' | undefined {
  const [layout, setLayout] = useState<Layout | 'failed'>();
  const request = JSON.stringify({
    nodes: nodes.map(({ id }) => id),
    links: links.map(({ from, to }) => ({ from, to })),
  } satisfies LayoutRequest);
  useEffect(() => {
    const worker = new Worker(new URL('./layout.worker.ts', import.meta.url), { type: 'module' });
    worker.onmessage = ({ data }: MessageEvent<Layout>) => {
      setLayout(data);
      worker.terminate();
    };
    worker.onerror = () => setLayout((old) => old ?? 'failed');
    worker.postMessage(JSON.parse(request));
    return () => worker.terminate();
  }, [request]);
  return layout;
}
