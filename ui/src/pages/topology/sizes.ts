// The sizes of the graph's shapes, in pixels.

export const NODE = { width: 140, height: 48 };
export const LABEL = { width: 56, height: 20 };
