// Hash routing. A view's whole state is in its URL, so that it can be bookmarked and shared.

import { Store, useStore } from './store';

export type Params = Record<string, string | number | null | undefined>;

export interface Route {
  path: string[];
  params: URLSearchParams;
}

function parse(): Route {
  const [, path = '', query] = /^#?\/?([^?]*)\??(.*)$/s.exec(location.hash) ?? [];
  return { path: path.split('/').filter(Boolean).map(decode), params: new URLSearchParams(query) };
}

function decode(segment: string): string {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

export const route = new Store(parse());
addEventListener('hashchange', () => route.set(parse()));

export function useRoute(): Route {
  return useStore(route);
}

/** Returns a parameter of the current URL, or '' if it is absent. */
export function useParam(name: string): string {
  return useRoute().params.get(name) ?? '';
}

/** Returns the URL of a view. The selected time range carries over, and empty values are omitted. */
export function href(path: (string | number)[], params: Params = {}): string {
  const query = new URLSearchParams();
  const all: Params = { since: route.get().params.get('since'), ...params };
  for (const [name, value] of Object.entries(all)) {
    if (value != null && value !== '') query.set(name, String(value));
  }
  return `#/${path.map(encodeURIComponent).join('/')}${query.size ? `?${query.toString()}` : ''}`;
}

/** Returns the current URL with some parameters changed. */
export function withParams(params: Params): string {
  const current = route.get();
  return href(current.path, { ...Object.fromEntries(current.params), ...params });
}

export function navigate(url: string): void {
  location.hash = url;
}

/** Changes the URL without adding a history entry. */
export function replace(url: string): void {
  history.replaceState(null, '', url);
  route.set(parse());
}
