import { useEffect, useRef } from 'preact/hooks';

/** A comment, string, table header, or number or boolean value, in this order of groups. */
const TOKEN =
  /(#.*)|("(?:[^"\\]|\\.)*"|'[^']*')|(^\s*\[\[?[\w.-]+\]\]?)|(?<== )(\d+|true|false)\b/g;
const TOKEN_CLASSES = ['comment', 'string', 'heading', 'number'];

/** One line of TOML with syntax highlighting. */
export function TomlLine({ text }: { text: string }) {
  const parts = [];
  let end = 0;
  for (const match of text.matchAll(TOKEN)) {
    const kind = TOKEN_CLASSES[match.slice(1).findIndex(Boolean)] ?? '';
    parts.push(text.slice(end, match.index), <span class={`toml-${kind}`}>{match[0]}</span>);
    end = match.index + match[0].length;
  }
  return (
    <code>
      {parts}
      {text.slice(end)}
    </code>
  );
}

interface Props {
  text: string;
  /** A line to mark and scroll into view. */
  highlight?: number;
  /** False for an excerpt, whose line numbers would not be those of its file. */
  numbered?: boolean;
}

export function Code({ text, highlight, numbered = true }: Props) {
  const marked = useRef<HTMLDivElement>(null);
  useEffect(() => {
    marked.current?.scrollIntoView({ block: 'center' });
  }, [highlight]);
  const lines = text.replace(/\n$/, '').split('\n');
  return (
    <div class="code">
      {lines.map((line, index) => {
        const isMarked = index + 1 === highlight;
        return (
          <div key={index} ref={isMarked ? marked : null} aria-current={isMarked || undefined}>
            {numbered && <span class="line-number">{index + 1}</span>}
            <TomlLine text={line} />
          </div>
        );
      })}
    </div>
  );
}
