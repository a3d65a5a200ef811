// The API, typed by its OpenAPI document.

import { ApiError, request } from './http';
import type { Parameters, Path, RequestBody, ResponseBody } from './types';

const TIMEOUT_MS = 30_000;

/** Fills in the `{name}` segments of `path`, and appends the other parameters as the query. */
export function apiUrl(path: string, parameters: object): string {
  const query = new URLSearchParams();
  let url = path.slice(1);
  for (const [name, value] of Object.entries(parameters)) {
    if (url.includes(`{${name}}`))
      url = url.replace(`{${name}}`, encodeURIComponent(String(value)));
    else if (value != null && value !== '') query.set(name, String(value));
  }
  return query.size ? `${url}?${query.toString()}` : url;
}

async function json<T>(method: string, url: string, body?: unknown): Promise<T> {
  const response = await request(method, url, { body, signal: AbortSignal.timeout(TIMEOUT_MS) });
  return (await response.json()) as T;
}

/** Reads from the API. Without a leader, it falls back to the server's own copy of the state. */
export async function get<P extends Path<'get'>>(
  path: P,
  parameters: Parameters<P, 'get'>,
): Promise<ResponseBody<P, 'get'>> {
  try {
    return await json('GET', apiUrl(path, parameters));
  } catch (error) {
    if (!(error instanceof ApiError && error.code === 'no_leader')) throw error;
    const stale = apiUrl(path, { ...parameters, stale: true });
    return json<ResponseBody<P, 'get'>>('GET', stale).catch(() => Promise.reject(error));
  }
}

export function post<P extends Path<'post'>>(
  path: P,
  body: RequestBody<P, 'post'>,
): Promise<ResponseBody<P, 'post'>> {
  return json('POST', apiUrl(path, {}), body);
}

export function put<P extends Path<'put'>>(
  path: P,
  parameters: Parameters<P, 'put'>,
  body: RequestBody<P, 'put'>,
): Promise<ResponseBody<P, 'put'>> {
  return json('PUT', apiUrl(path, parameters), body);
}
