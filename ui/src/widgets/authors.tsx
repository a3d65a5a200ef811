import { useApi } from '../api/query';

/** Names principals such as `token:k3v9` by their note, if they ever wrote a policy version. */
export function useAuthors() {
  const notes = useApi('/v1/policy/authors', {}, 'policy').data as
    Record<string, string> | undefined;
  const name = (by: string) => (notes && Object.hasOwn(notes, by) ? notes[by] : undefined);
  const label = (by: string) => (
    <span class="wrap">
      {name(by) ?? by} {name(by) && <span class="muted small nowrap">{by}</span>}
    </span>
  );
  return { name, label };
}
