import { useState } from 'preact/hooks';
import { Diff } from '../../components/Diff';
import { Notice } from '../../components/Notice';
import type { Files } from './versions';

const PAGE_FILES = 20;

/** The differences between two sets of files. */
export function FileDiffs({ before, after }: { before: Files; after: Files }) {
  const [limit, setLimit] = useState(PAGE_FILES);
  const names = [...new Set([...before.keys(), ...after.keys()])]
    .filter((name) => before.get(name) !== after.get(name))
    .sort();
  if (!names.length) return <Notice>The files are identical.</Notice>;
  return (
    <>
      {names.slice(0, limit).map((name) => (
        <Diff key={name} file={name} before={before.get(name)} after={after.get(name)} />
      ))}
      {names.length > limit && (
        <button type="button" class="button" onClick={() => setLimit(limit + PAGE_FILES)}>
          Show more files ({names.length - limit} left)
        </button>
      )}
    </>
  );
}
