import type { ComponentChildren } from 'preact';
import type { Health } from '../lib/health';
import type { Tone } from '../lib/traffic';

export function Badge({
  tone = 'neutral',
  children,
}: {
  tone?: Tone;
  children: ComponentChildren;
}) {
  return <span class={`badge ${tone}`}>{children}</span>;
}

/** A colored dot and a word, so that color is never the only signal. */
export function Status({ tone, label }: Health) {
  return <span class={`status ${tone}`}>{label}</span>;
}
