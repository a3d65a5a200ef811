// Sends requests. URLs are relative to the page, so that a reverse proxy can add a path prefix.

import { load, save } from '../lib/storage';
import { Store } from '../lib/store';

/** Dashboards behind different prefixes of one origin have separate sessions. */
const SESSION_KEY = `mesh.session:${location.pathname}`;

/** The session's secret, or null if the user is signed out. All tabs share it. */
export const session = new Store(load(SESSION_KEY));
session.subscribe(() => save(SESSION_KEY, session.get()));
addEventListener('storage', (event) => {
  if (event.key === SESSION_KEY) session.set(event.newValue);
});

/** Why the user was signed out, or could not sign in. */
export const signInError = new Store<string | null>(null);

export class ApiError extends Error {
  constructor(
    /** The HTTP status, or 0 if there was no response. */
    readonly status: number,
    readonly code: string,
    message: string,
  ) {
    super(message);
  }

  /** Whether the same request may succeed later. */
  get isTemporary(): boolean {
    return this.status === 0 || this.status === 429 || this.status >= 500;
  }
}

export function toApiError(error: unknown): ApiError {
  if (error instanceof ApiError) return error;
  return new ApiError(0, 'unreachable', 'The dashboard’s server did not respond.');
}

export interface RequestOptions {
  body?: unknown;
  signal?: AbortSignal;
}

/** Returns a successful response, or throws an `ApiError`. A 401 from the API ends the session. */
export async function request(
  method: string,
  url: string,
  { body, signal }: RequestOptions = {},
): Promise<Response> {
  const secret = session.get();
  const headers = new Headers();
  if (secret) headers.set('x-mesh-session', secret);
  if (body !== undefined) headers.set('content-type', 'application/json');
  const init = { method, headers, body: JSON.stringify(body), signal, cache: 'no-store' } as const;
  const response = await fetch(url, init).catch((error: unknown) => {
    throw toApiError(error);
  });
  if (response.ok) return response;
  const error = await readError(response);
  if (response.status === 401 && url.startsWith('v1/') && secret === session.get()) {
    signInError.set('Your session has ended. It expired, or its token was revoked.');
    session.set(null);
  }
  throw error;
}

async function readError(response: Response): Promise<ApiError> {
  // A reverse proxy's error page is not JSON.
  const body = (await response.json().catch(() => null)) as Record<string, unknown> | null;
  const { code, message } = body ?? {};
  return typeof code === 'string' && typeof message === 'string'
    ? new ApiError(response.status, code, message)
    : new ApiError(response.status, 'http', `The server responded with status ${response.status}.`);
}

/** Yields the objects of a response that has one JSON object per line. */
export async function* jsonLines<T>(response: Response): AsyncGenerator<T> {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  while (reader) {
    const { done, value } = await reader.read();
    if (done) return;
    const lines = (rest + value).split('\n');
    rest = lines.pop() ?? '';
    for (const line of lines) if (line.trim()) yield JSON.parse(line) as T;
  }
}
