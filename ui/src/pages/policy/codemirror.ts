// CodeMirror, set up for TOML and for the content security policy. In a shadow root it adopts a
// style sheet instead of adding a <style> element, and the theme replaces its data: images.

import { defaultKeymap, history, historyKeymap } from '@codemirror/commands';
import { HighlightStyle, StreamLanguage, syntaxHighlighting } from '@codemirror/language';
import { toml } from '@codemirror/legacy-modes/mode/toml';
import { lintGutter, setDiagnostics } from '@codemirror/lint';
import { EditorState } from '@codemirror/state';
import {
  EditorView,
  highlightActiveLine,
  keymap,
  lineNumbers,
  placeholder,
} from '@codemirror/view';
import { tags } from '@lezer/highlight';
import type { Schema } from '../../api/types';
import type { Position } from './Editor';

const EXAMPLE = '[[allow.orders]]\nname = "readers"\nfrom = ["web"]';

const highlighting = HighlightStyle.define([
  { tag: tags.comment, color: 'var(--muted)' },
  { tag: tags.string, color: 'var(--code-string)' },
  { tag: tags.number, color: 'var(--code-number)' },
  { tag: tags.atom, color: 'var(--accent)' },
]);

const problem = (kind: string, color: string) => ({
  [`.cm-lintRange-${kind}`]: { backgroundImage: 'none', textDecoration: `underline wavy ${color}` },
  [`.cm-lint-marker-${kind}`]: { content: 'normal', background: color },
});

const theme = EditorView.theme({
  '&': { fontSize: 'var(--text-xs)' },
  '&.cm-focused': { outline: '2px solid var(--accent)', outlineOffset: '-2px' },
  '.cm-scroller': {
    fontFamily: 'var(--font-mono)',
    fontVariantLigatures: 'none',
    lineHeight: '20px',
  },
  '.cm-content': { minHeight: '50vh', padding: 'var(--space-2) 0', caretColor: 'var(--text)' },
  '.cm-gutters': { border: 'none', background: 'none', color: 'var(--muted)' },
  '.cm-activeLine': { background: 'var(--subtle)' },
  '.cm-placeholder': { color: 'var(--muted)' },
  '.cm-tooltip': { border: '1px solid var(--border-strong)', background: 'var(--surface)' },
  '.cm-lint-marker': { width: '8px', height: '8px', margin: '4px', borderRadius: '50%' },
  ...problem('error', 'var(--bad)'),
  ...problem('warning', 'var(--warn-line)'),
});

export class TomlEditor {
  readonly #view: EditorView;
  #isReplacing = false;

  constructor(host: HTMLElement, text: string, onChange: (text: string) => void) {
    const root = host.attachShadow({ mode: 'open' });
    const extensions = [
      // A file with only CRLF line ends keeps them.
      text.includes('\r\n') && !/(?<!\r)\n/.test(text) ? EditorState.lineSeparator.of('\r\n') : [],
      lineNumbers(),
      lintGutter(),
      history(),
      highlightActiveLine(),
      placeholder(EXAMPLE),
      keymap.of([...defaultKeymap, ...historyKeymap]),
      StreamLanguage.define(toml),
      syntaxHighlighting(highlighting),
      theme,
      EditorView.lineWrapping,
      EditorView.contentAttributes.of({ 'aria-label': 'Policy file' }),
      EditorView.updateListener.of(({ docChanged, state }) => {
        if (docChanged && !this.#isReplacing) onChange(state.sliceDoc());
      }),
    ];
    this.#view = new EditorView({ doc: text, extensions, parent: root, root });
  }

  /** Replaces the text without reporting a change. */
  setText(text: string): void {
    const { state } = this.#view;
    if (state.sliceDoc() === text) return;
    this.#isReplacing = true;
    this.#view.dispatch({ changes: { from: 0, to: state.doc.length, insert: text } });
    this.#isReplacing = false;
  }

  setDiagnostics(diagnostics: Schema['LintDiagnostic'][]): void {
    const placed = diagnostics
      .filter(({ line }) => line > 0)
      .map(({ severity, line, column, width, message, hint }) => ({
        severity,
        from: this.#offset({ line, column: width ? column : 1 }),
        to: this.#offset({ line, column: width ? column + width : Infinity }),
        message: hint ? `${message}\n${hint}` : message,
      }));
    this.#view.dispatch(setDiagnostics(this.#view.state, placed));
  }

  moveTo(position: Position): void {
    const anchor = this.#offset(position);
    const effects = EditorView.scrollIntoView(anchor, { y: 'center' });
    this.#view.dispatch({ selection: { anchor }, effects });
    this.#view.focus();
  }

  destroy(): void {
    this.#view.destroy();
  }

  /** The server counts Unicode characters, and CodeMirror counts UTF-16 code units. */
  #offset({ line, column }: Position): number {
    const { doc } = this.#view.state;
    const { from, text } = doc.line(Math.max(1, Math.min(line, doc.lines)));
    return (
      from +
      Array.from(text)
        .slice(0, Math.max(0, column - 1))
        .join('').length
    );
  }
}
