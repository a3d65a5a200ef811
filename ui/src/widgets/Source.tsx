// Where a piece of policy comes from: its file, line and author.

import type { Schema } from '../api/types';
import { Ago } from '../components/Time';
import { links } from '../lib/links';

export function FileLine({ origin }: { origin: Schema['Origin'] }) {
  return (
    <a class="wrap" href={links.file(origin.file, origin.line)}>
      <code>
        {origin.file}:{origin.line}
      </code>
    </a>
  );
}

export function Source({ definition }: { definition: Schema['Definition'] }) {
  const { origin, version, change } = definition;
  return (
    <p class="source muted small">
      <FileLine origin={origin} /> · file changed in{' '}
      <a href={links.version(version)} title={change?.message}>
        v{version}
      </a>
      {change && (
        <>
          {' '}
          by <span title={change.by}>{change.author ?? change.by}</span>, <Ago at={change.at} />
        </>
      )}
    </p>
  );
}

/** A rule's id with its source, if it is one of `rules`. */
export function Rule({ id, rules }: { id: string; rules?: Schema['ServiceRules'] }) {
  const rule = rules?.rules.find((rule) => rule.id === id);
  return (
    <div>
      <code class="wrap">{id}</code>
      {rule && <Source definition={rule.definition} />}
    </div>
  );
}
