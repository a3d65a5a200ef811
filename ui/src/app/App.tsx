import { useLayoutEffect, useState } from 'preact/hooks';
import { session, signInError, toApiError } from '../api/http';
import { signIn } from '../api/session';
import { replace, useRoute } from '../lib/router';
import { useStore } from '../lib/store';
import { Shell } from './Shell';
import { SignIn } from './SignIn';

export function App() {
  const secret = useStore(session);
  if (useOneTimeLink()) return null;
  return secret ? <Shell key={secret} /> : <SignIn />;
}

/**
 * Exchanges the code in a `#/login?code=` link for a session, and returns whether that is in
 * progress. The code leaves the address bar first. If it is rejected, an existing session stays.
 */
function useOneTimeLink(): boolean {
  const { path, params } = useRoute();
  const code = path[0] === 'login' ? (params.get('code') ?? '') : null;
  const [pending, setPending] = useState(false);
  useLayoutEffect(() => {
    if (code === null) return;
    setPending(true);
    replace('#/');
    signIn({ code })
      .catch((error: unknown) => signInError.set(toApiError(error).message))
      .finally(() => setPending(false));
  }, [code]);
  return pending || code !== null;
}
