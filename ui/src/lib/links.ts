// The URLs of the views that other views link to.

import { href, type Params } from './router';

export const links = {
  service: (name: string, tab?: string, params?: Params) =>
    href(tab ? ['services', name, tab] : ['services', name], params),
  host: (name: string, params?: Params) => href(['hosts', name], params),
  edge: (from: string, to: string) => href(['topology'], { from, to }),
  file: (file: string, line?: number) => href(['policy'], { file, line }),
  editor: (file: string, line?: number) => href(['policy', 'edit'], { file, line }),
  history: () => href(['policy', 'history']),
  version: (version: number) => href(['policy', 'history', version]),
  tap: (service: string, filter?: Params) => href(['tap'], { service, ...filter }),
  why: (from: string, to: string, method?: string | null, path?: string | null) =>
    href(['why'], path?.startsWith('/') ? { from, to, method, path } : { from, to }),
};

/** Returns whether a caller or destination in traffic data is a service that has a page. */
export function isService(name: string): boolean {
  return /^[a-z0-9-]+$/.test(name) && name !== 'unknown' && name !== 'other';
}

/** Splits the name of a peer's service, such as `web@west`. It has no page in this mesh. */
export function splitPeer(name: string): { service: string; peer: string } | undefined {
  const [, service, peer] = /^([a-z0-9-]+)@([a-z0-9-]+)$/.exec(name) ?? [];
  return service && peer ? { service, peer } : undefined;
}
