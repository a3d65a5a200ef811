import { diffWordsWithSpace, structuredPatch } from 'diff';
import { Fragment } from 'preact';
import { useMemo } from 'preact/hooks';
import { Badge } from './Badge';
import { TomlLine } from './Code';
import { Notice } from './Notice';

/** How long a comparison may block the page. */
const TIMEOUT_MS = 1000;

interface Props {
  file: string;
  /** The old and the new text. Each is undefined if the file does not exist on that side. */
  before: string | undefined;
  after: string | undefined;
}

/** A unified diff of one file. */
export function Diff({ file, before, after }: Props) {
  const patch = useMemo(
    () => structuredPatch('', '', before ?? '', after ?? '', '', '', { timeout: TIMEOUT_MS }),
    [before, after],
  );
  return (
    <div class="diff" role="group" aria-label={`Changes to ${file}`}>
      <div class="diff-file row">
        <code class="wrap">{file}</code>
        {before === undefined && <Badge>Added</Badge>}
        {after === undefined && <Badge>Removed</Badge>}
      </div>
      {!patch && <Notice>The change is too large to show here. Use the command instead.</Notice>}
      {patch?.hunks.map((hunk) => (
        <Hunk key={hunk.newStart} {...hunk} />
      ))}
    </div>
  );
}

function Hunk(hunk: { oldStart: number; newStart: number; lines: string[] }) {
  let { oldStart: oldNumber, newStart: newNumber } = hunk;
  // A line that starts with a backslash notes a missing final newline.
  const lines = hunk.lines.filter((line) => !line.startsWith('\\'));
  return (
    <div class="code">
      {lines.map((line, index) => {
        const sign = line.charAt(0);
        const other = counterpart(lines, index);
        return (
          <div key={index} class={{ '+': 'added', '-': 'removed' }[sign]}>
            <span class="line-number">{sign !== '+' && oldNumber++}</span>
            <span class="line-number">{sign !== '-' && newNumber++}</span>
            <span class="sign">{sign}</span>
            {other === undefined ? (
              <TomlLine text={line.slice(1)} />
            ) : (
              <ChangedWords text={line.slice(1)} other={other.slice(1)} />
            )}
          </div>
        );
      })}
    </div>
  );
}

/** If exactly one line replaced another, returns the other one of the two. */
function counterpart(lines: string[], index: number): string | undefined {
  const first = lines[index]?.startsWith('+') ? index - 1 : index;
  const signs = [-1, 0, 1, 2].map((offset) => lines[first + offset]?.charAt(0) ?? ' ').join('');
  return signs === ' -+ ' ? lines[first === index ? index + 1 : first] : undefined;
}

function ChangedWords({ text, other }: { text: string; other: string }) {
  const parts = diffWordsWithSpace(other, text, { timeout: TIMEOUT_MS / 10 });
  const own = parts?.filter((part) => !part.removed) ?? [{ value: text, added: false }];
  return (
    <code>
      {own.map(({ value, added }, index) => (
        <Fragment key={index}>{added ? <mark>{value}</mark> : value}</Fragment>
      ))}
    </code>
  );
}
