import { useApi } from '../api/query';
import { signOut, useIdentity } from '../api/session';
import { Icon, IconButton } from '../components/Icon';
import { words } from '../lib/format';
import { href, useRoute } from '../lib/router';
import { useStore } from '../lib/store';
import { theme, toggleTheme } from '../lib/theme';
import logo from './logo.svg';
import { SECTIONS } from './pages';

export function Sidebar() {
  const current = useRoute().path[0] ?? '';
  const status = useApi('/v1/status', {}, 'never').data;
  return (
    <aside class="sidebar" aria-label="Sidebar">
      <div class="brand" title={status?.trust_domain}>
        <img src={logo} alt="" width={26} height={26} />
        <strong>mesh</strong>
        {status && <span class="badge">{status.datacenter}</span>}
      </div>
      <nav aria-label="Pages">
        {Object.entries(SECTIONS).map(([section, pages]) => (
          <div key={section} role="group" aria-label={section}>
            <p aria-hidden="true">{section}</p>
            {pages.map(({ path, title, icon }) => (
              <a
                key={path}
                href={href([path])}
                aria-current={path === current ? 'page' : undefined}
              >
                <Icon name={icon} />
                {title}
              </a>
            ))}
          </div>
        ))}
      </nav>
      <Account />
    </aside>
  );
}

function Account() {
  const identity = useIdentity();
  const isDark = useStore(theme) === 'dark';
  return (
    <div class="account">
      <div title={identity?.name}>
        <strong>{identity?.note || identity?.name}</strong>
        <span class="muted">
          {identity && words(identity.role)}
          {identity?.read_only && ' · read-only'}
        </span>
      </div>
      <IconButton
        icon={isDark ? 'sun' : 'moon'}
        label={isDark ? 'Switch to light theme' : 'Switch to dark theme'}
        onClick={toggleTheme}
      />
      <IconButton icon="signOut" label="Sign out" onClick={() => void signOut()} />
    </div>
  );
}
