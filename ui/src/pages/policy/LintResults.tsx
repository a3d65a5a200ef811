import type { Query } from '../../api/query';
import type { Schema } from '../../api/types';
import { Status } from '../../components/Badge';
import { Card } from '../../components/Card';
import { Loaded } from '../../components/Loaded';
import { Prose } from '../../components/Notice';
import { words } from '../../lib/format';
import { FileLine } from '../../widgets/Source';
import { ChangedObjects } from './ChangeDialog';
import type { Position } from './Editor';

interface Props {
  query: Query<Schema['LintResponse']>;
  /** The file in the editor. */
  file: string;
  onSelect: (position: Position) => void;
}

export function LintResults({ query, file, onSelect }: Props) {
  const place = ({ file: found, line, column }: Schema['LintDiagnostic']) => {
    if (!found || !line) return null;
    if (found !== file) return <FileLine origin={{ file: found, line }} />;
    return (
      <button type="button" class="link" onClick={() => onSelect({ line, column })}>
        Line {line}
      </button>
    );
  };
  return (
    <Card title="Lint">
      <div aria-live="polite">
        <Loaded query={query}>
          {(result) => (
            <ul class="list">
              {result.diagnostics.map((one, index) => (
                <li key={index}>
                  <div class="row">
                    <Status
                      tone={one.severity === 'error' ? 'bad' : 'warn'}
                      label={words(one.severity)}
                    />
                    {place(one)}
                  </div>
                  <p>
                    <Prose text={one.message} />
                  </p>
                  {one.hint && (
                    <p class="muted small">
                      <Prose text={one.hint} />
                    </p>
                  )}
                </li>
              ))}
              {result.diagnostics.every(({ severity }) => severity !== 'error') && (
                <li class="stack tight">
                  <Status tone="good" label="No errors" />
                  <ChangedObjects {...result} />
                </li>
              )}
            </ul>
          )}
        </Loaded>
      </div>
    </Card>
  );
}
