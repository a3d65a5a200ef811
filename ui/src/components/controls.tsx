// Form controls. `Segments` and `Filter` keep their value in the URL.

import type { ComponentChildren, InputHTMLAttributes } from 'preact';
import { replace, useParam, withParams } from '../lib/router';
import { Icon } from './Icon';

/** Returns the URL parameter `name` if it is a key of `options`, and otherwise `fallback`. */
export function useChoice<K extends string>(
  name: string,
  options: Record<K, unknown>,
  fallback: NoInfer<K>,
): K {
  const value = useParam(name);
  return Object.hasOwn(options, value) ? (value as K) : fallback;
}

interface SegmentsProps {
  label: string;
  param: string;
  /** The label of each value. */
  options: Record<string, string>;
  value: string;
}

export function Segments({ label, param, options, value }: SegmentsProps) {
  return (
    <div class="segments" role="group" aria-label={label}>
      {Object.entries(options).map(([option, text]) => (
        <button
          key={option}
          type="button"
          aria-pressed={option === value}
          onClick={() => replace(withParams({ [param]: option }))}
        >
          {text}
        </button>
      ))}
    </div>
  );
}

export function Filter({ label }: { label: string }) {
  return (
    <label class="filter">
      <Icon name="search" />
      <input
        type="search"
        aria-label={label}
        placeholder={label}
        value={useParam('q')}
        onInput={(event) => replace(withParams({ q: event.currentTarget.value }))}
      />
    </label>
  );
}

/** Returns a function that tells whether some texts contain every word in the page's `Filter`. */
export function useFilter(): (...texts: (string | null | undefined)[]) => boolean {
  const words = useParam('q').toLowerCase().split(/\s+/);
  return (...texts) => {
    const all = texts.join(' ').toLowerCase();
    return words.every((word) => all.includes(word));
  };
}

export function Field({ label, children }: { label: string; children: ComponentChildren }) {
  return (
    <label class="field">
      <span>{label}</span>
      {children}
    </label>
  );
}

interface TextFieldProps extends Pick<
  InputHTMLAttributes,
  'placeholder' | 'required' | 'maxLength' | 'autofocus'
> {
  label: string;
  value: string;
  onChange: (value: string) => void;
  /** The id of a `datalist` with suggestions. */
  list?: string;
}

export function TextField({ label, onChange, list, ...input }: TextFieldProps) {
  return (
    <Field label={label}>
      <input
        {...input}
        list={list}
        autocomplete="off"
        autocapitalize="off"
        spellcheck={false}
        onInput={(event) => onChange(event.currentTarget.value)}
      />
    </Field>
  );
}

/** Returns a submit handler that keeps the browser from sending the form. */
export function submitting(action: () => void): (event: Event) => void {
  return (event) => {
    event.preventDefault();
    action();
  };
}
