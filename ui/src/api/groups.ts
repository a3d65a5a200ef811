import type { Schema } from './types';

/** Returns the group of each host that has one. Such hosts are expected to vanish. */
export function groupsByHost(groups: Schema['GroupInfo'][] = []): Map<string, string> {
  return new Map(groups.flatMap(({ name, hosts }) => hosts.map(({ node }) => [node, name])));
}
