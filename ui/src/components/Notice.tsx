import type { ComponentChildren } from 'preact';
import type { Tone } from '../lib/traffic';
import { Icon, type IconName } from './Icon';

interface NoticeProps {
  tone?: Tone;
  actions?: ComponentChildren;
  children: ComponentChildren;
}

export function Notice({ tone = 'neutral', actions, children }: NoticeProps) {
  return (
    <div class={`notice ${tone}`} role={tone === 'bad' ? 'alert' : undefined}>
      <Icon name={tone} />
      <p>{children}</p>
      {actions && <div class="row">{actions}</div>}
    </div>
  );
}

interface EmptyProps {
  icon?: IconName;
  title: string;
  /** Why there is nothing to show, and what to do about it. */
  children?: ComponentChildren;
}

export function Empty({ icon = 'neutral', title, children }: EmptyProps) {
  return (
    <div class="empty">
      <Icon name={icon} />
      <p class="empty-title">{title}</p>
      {children && <p class="muted">{children}</p>}
    </div>
  );
}

/** A message from the server, with its `backticked` parts shown as code. */
export function Prose({ text }: { text: string }) {
  const parts = text.split(/`([^`]+)`/);
  return <>{parts.map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part))}</>;
}
