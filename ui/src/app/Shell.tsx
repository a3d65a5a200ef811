// The frame around every page of a signed-in user.

import type { ComponentChildren } from 'preact';
import { useEffect, useErrorBoundary, useLayoutEffect, useRef, useState } from 'preact/hooks';
import { startLive } from '../api/live';
import { useApi } from '../api/query';
import { IdentityContext } from '../api/session';
import { Icon } from '../components/Icon';
import { Notice } from '../components/Notice';
import { NotFound } from '../components/NotFound';
import { Toast } from '../components/Toast';
import { useRoute } from '../lib/router';
import { Banners, ConnectionStatus } from './Banners';
import { PAGES } from './pages';
import { Search } from './Search';
import './shell.css';
import { Sidebar } from './Sidebar';

export function Shell() {
  const route = useRoute();
  const identity = useApi('/v1/whoami', {}, 'never');
  const [menuOpen, setMenuOpen] = useState(false);
  const main = useRef<HTMLElement>(null);
  useEffect(startLive, []);
  useEffect(() => setMenuOpen(false), [route]);

  // As after a page load, a new view starts at its top, for the eye and for the keyboard.
  const view = route.path.join('/');
  const shown = useRef(view);
  useLayoutEffect(() => {
    if (shown.current === view) return;
    shown.current = view;
    scrollTo(0, 0);
    main.current?.focus({ preventScroll: true });
  }, [view]);

  const Content = PAGES.find(({ path }) => path === (route.path[0] ?? ''))?.component ?? NotFound;
  return (
    <IdentityContext.Provider value={identity.data}>
      <div class={menuOpen ? 'shell menu-open' : 'shell'}>
        <header class="topbar">
          <button type="button" class="button skip" onClick={() => main.current?.focus()}>
            Skip to content
          </button>
          <button
            type="button"
            class="icon-button menu-button"
            aria-label="Menu"
            aria-expanded={menuOpen}
            onClick={() => setMenuOpen(!menuOpen)}
          >
            <Icon name={menuOpen ? 'close' : 'menu'} />
          </button>
          <Search />
          <ConnectionStatus />
        </header>
        <Sidebar />
        <main ref={main} tabIndex={-1}>
          <Banners />
          <ErrorBoundary key={view}>
            <Content />
          </ErrorBoundary>
        </main>
        <Toast />
      </div>
    </IdentityContext.Provider>
  );
}

/** Keeps the navigation usable if a page fails to render. */
function ErrorBoundary({ children }: { children: ComponentChildren }) {
  const error: unknown = useErrorBoundary(reportError)[0];
  if (!error) return <>{children}</>;
  return (
    <Notice tone="bad">
      This page failed to render. Reload it, and report the error in the browser’s console if it
      happens again.
    </Notice>
  );
}
