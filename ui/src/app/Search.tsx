// Jumps to a page, service, host or policy object by name.

import { useEffect, useState } from 'preact/hooks';
import { useApi } from '../api/query';
import { Dialog } from '../components/Dialog';
import { Icon, type IconName } from '../components/Icon';
import { links } from '../lib/links';
import { href, navigate } from '../lib/router';
import { PAGES } from './pages';

const RESULTS_MAX = 11;

interface Target {
  name: string;
  kind: string;
  icon: IconName;
  url: string;
}

export function Search() {
  const [open, setOpen] = useState(false);
  useEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      if (event.key !== 'k' || !(event.ctrlKey || event.metaKey)) return;
      event.preventDefault();
      setOpen(true);
    };
    addEventListener('keydown', onKey);
    return () => removeEventListener('keydown', onKey);
  }, []);
  return (
    <>
      <button type="button" class="search-button" onClick={() => setOpen(true)}>
        <Icon name="search" />
        Search
        <kbd class="push wide-only">{navigator.userAgent.includes('Mac') ? '⌘' : 'Ctrl'} K</kbd>
      </button>
      {open && <SearchDialog onClose={() => setOpen(false)} />}
    </>
  );
}

function useTargets(): { targets: Target[]; isComplete: boolean } {
  const services = useApi('/v1/services', {}, 'never').data;
  const nodes = useApi('/v1/nodes', {}, 'never').data;
  const objects = useApi('/v1/policy', {}, 'never').data?.objects;
  const target = (name: string, kind: string, icon: IconName, url: string) => {
    return { name, kind, icon, url };
  };
  const targets = [
    ...PAGES.map(({ title, icon, path }) => target(title, 'Page', icon, href([path]))),
    ...(services ?? []).map(({ service }) =>
      target(service, 'Service', 'service', links.service(service)),
    ),
    ...(nodes ?? []).map(({ name }) => target(name, 'Host', 'host', links.host(name))),
    ...(objects ?? []).map(({ id, origin }) =>
      target(id, 'Policy', 'file', links.file(origin.file, origin.line)),
    ),
  ];
  return { targets, isComplete: Boolean(services && nodes && objects) };
}

function SearchDialog({ onClose }: { onClose: () => void }) {
  const [text, setText] = useState('');
  const [selected, setSelected] = useState(0);
  const position = ({ name }: Target) => name.toLowerCase().indexOf(text.trim().toLowerCase());
  const { targets, isComplete } = useTargets();
  const results = targets
    .filter((target) => position(target) >= 0)
    .sort((a, b) => position(a) - position(b))
    .slice(0, RESULTS_MAX);

  const choose = (target?: Target) => {
    if (!target) return;
    onClose();
    navigate(target.url);
  };
  const onKeyDown = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) setSelected((selected + step + results.length) % (results.length || 1));
    else if (event.key === 'Enter') choose(results[selected]);
    else return;
    event.preventDefault();
  };

  return (
    <Dialog label="Search" class="search" onClose={onClose}>
      <input
        type="text"
        role="combobox"
        aria-label="Search"
        aria-expanded={results.length > 0}
        aria-controls="search-results"
        aria-activedescendant={results[selected] && `search-result-${selected}`}
        placeholder="Services, hosts, rules and pages"
        value={text}
        onKeyDown={onKeyDown}
        onInput={(event) => {
          setText(event.currentTarget.value);
          setSelected(0);
        }}
      />
      <ul id="search-results" role="listbox" aria-label="Results" hidden={!results.length}>
        {results.map((target, index) => (
          <li
            key={target.kind + target.name}
            id={`search-result-${index}`}
            role="option"
            aria-selected={index === selected}
            onClick={() => choose(target)}
          >
            <Icon name={target.icon} />
            <span class="wrap">{target.name}</span>
            <span class="push muted small">{target.kind}</span>
          </li>
        ))}
      </ul>
      {!results.length && (
        <p class="muted padded">
          {isComplete ? 'Nothing has that name.' : 'No match, but not all names have been loaded.'}
        </p>
      )}
    </Dialog>
  );
}
