import type { ComponentChildren } from 'preact';
import { useEffect } from 'preact/hooks';
import { Command } from './Command';

interface Props {
  title: string;
  /** Shown next to the title. */
  status?: ComponentChildren;
  description?: ComponentChildren;
  /** The command line that shows the same. */
  command?: string;
  actions?: ComponentChildren;
  /** The views of this page, as `Tabs`. */
  tabs?: ComponentChildren;
  children: ComponentChildren;
}

export function Page({ title, status, description, command, actions, tabs, children }: Props) {
  useEffect(() => {
    document.title = `${title} · mesh`;
  }, [title]);
  return (
    <div class="stack">
      <div class="page-header">
        <div>
          <div class="row">
            <h1>{title}</h1>
            {status}
          </div>
          {description && <p class="muted">{description}</p>}
        </div>
        <div class="row">
          {command && <Command text={command} />}
          {actions}
        </div>
      </div>
      {tabs}
      {children}
    </div>
  );
}

export interface Tab {
  label: string;
  href: string;
  current: boolean;
}

export function Tabs({ label, tabs }: { label: string; tabs: Tab[] }) {
  return (
    <nav class="tabs" aria-label={label}>
      {tabs.map((tab) => (
        <a key={tab.label} href={tab.href} aria-current={tab.current ? 'page' : undefined}>
          {tab.label}
        </a>
      ))}
    </nav>
  );
}
