import { useEffect, useState } from 'preact/hooks';
import { post } from '../../api/client';
import { useQuery } from '../../api/query';

const TYPING_PAUSE_MS = 350;

/** Checks `text` as the file `name` of the active policy. It has no result while the user types. */
export function useLint(name: string, text: string) {
  const key = JSON.stringify([name, text]);
  const [settled, setSettled] = useState(key);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(key), TYPING_PAUSE_MS);
    return () => clearTimeout(timer);
  }, [key]);
  return useQuery(settled === key ? key : null, 'policy', () =>
    post('/v1/policy/lint', { files: [[name, text]], remove: [] }),
  );
}
