import type { ComponentChildren } from 'preact';
import type { ApiError } from '../api/http';
import { type Query, failure } from '../api/query';
import { Empty, Notice, Prose } from './Notice';
import { Ago } from './Time';

interface Props<T> {
  query: Query<T>;
  children: (data: T) => ComponentChildren;
}

/** Renders a query's data, or its loading, error or forbidden state. Stale data shows its age. */
export function Loaded<T>({ query, children }: Props<T>) {
  const { data, error, loadedAt } = query;
  if (data === undefined) return error ? <LoadError error={error} /> : <Skeleton />;
  return (
    <>
      {error && loadedAt !== undefined && (
        <p class="stale">
          Last updated <Ago at={loadedAt} />. {error.message}
        </p>
      )}
      {children(data)}
    </>
  );
}

/** Says that a part of a page is missing, for a query whose data only adds to another's. */
export function LoadFailure({ query, of }: { query: Query<unknown>; of: string }) {
  const error = failure(query);
  if (!error) return null;
  return (
    <p class="stale">
      Could not {query.data === undefined ? 'load' : 'update'} {of}. {error.message}
    </p>
  );
}

export function Skeleton() {
  return (
    <div class="skeleton" role="progressbar" aria-label="Loading">
      <span />
      <span />
      <span />
    </div>
  );
}

function LoadError({ error }: { error: ApiError }) {
  const message = <Prose text={error.message} />;
  if (error.status === 403) {
    return (
      <Empty icon="lock" title="You do not have access to this">
        {message}
      </Empty>
    );
  }
  if (error.status === 404) {
    return (
      <Empty icon="search" title="Not found">
        {message}
      </Empty>
    );
  }
  return (
    <div role="alert">
      <Empty icon="bad" title={`Could not load this${error.isTemporary ? ', retrying' : ''}`}>
        {message}
      </Empty>
    </div>
  );
}

/** The error of an action, if it failed. */
export function ActionError({ error }: { error?: ApiError }) {
  if (!error) return null;
  const isUncertain = [0, 500, 502, 504].includes(error.status);
  return (
    <Notice tone="bad">
      <Prose text={error.message} />
      {isUncertain && '\nThe request may still have taken effect. Check before you try again.'}
    </Notice>
  );
}
