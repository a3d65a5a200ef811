// The sizes of the graph's shapes, in pixels.

export const NODE = { width: 132, height: 48 };
export const LABEL = { width: 48, height: 20 };
