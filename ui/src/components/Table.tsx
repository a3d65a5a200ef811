import type { ComponentChildren } from 'preact';
import { useState } from 'preact/hooks';
import { count } from '../lib/format';

export interface Column<T> {
  title: string;
  /** A remark on the values, such as the time that they cover. The caption shows it. */
  note?: string;
  cell: (row: T) => ComponentChildren;
  /** Makes the column sortable by this value. */
  sort?: (row: T) => string | number;
  numeric?: boolean;
  /** Hides the column on narrow screens. */
  secondary?: boolean;
  /** Hides the title, for a column of buttons or links. */
  actions?: boolean;
}

interface Props<T> {
  label: string;
  columns: (Column<T> | false)[];
  rows: T[];
  rowKey: (row: T) => string | number;
  /** Shown instead of a table without rows. */
  empty: ComponentChildren;
  /** The number of rows shown at first. */
  pageSize?: number;
}

const MORE_ROWS = 200;

export function Table<T>({ label, rows, rowKey, empty, pageSize = 50, ...props }: Props<T>) {
  const [order, setOrder] = useState<{ title: string; descending: boolean }>();
  const [limit, setLimit] = useState(pageSize);
  if (!rows.length) return <>{empty}</>;

  const columns = props.columns.filter((column) => column !== false);
  const notes = new Set(columns.flatMap((column) => column.note ?? []));
  const sort = columns.find((column) => column.title === order?.title)?.sort;
  const sign = order?.descending ? -1 : 1;
  const sorted = sort ? rows.toSorted((a, b) => sign * compare(sort(a), sort(b))) : rows;

  const header = (column: Column<T>) => {
    const { title, numeric = false } = column;
    const current = order?.title === title ? order : undefined;
    const toggle = () => setOrder({ title, descending: current ? !current.descending : numeric });
    const direction = current && (current.descending ? 'descending' : 'ascending');
    return (
      <th key={title} scope="col" class={classes(column)} aria-sort={direction}>
        {column.sort ? (
          <button type="button" onClick={toggle}>
            {title}
          </button>
        ) : (
          <span class={column.actions ? 'visually-hidden' : undefined}>{title}</span>
        )}
      </th>
    );
  };

  return (
    <>
      <div class="table" role="group" aria-label={label} tabIndex={0}>
        <table aria-label={label}>
          {notes.size > 0 && <caption>{[...notes].join(' ')}</caption>}
          <thead>
            <tr>{columns.map(header)}</tr>
          </thead>
          <tbody>
            {sorted.slice(0, limit).map((row) => (
              <tr key={rowKey(row)}>
                {columns.map((column) => (
                  <td key={column.title} class={classes(column)}>
                    {column.cell(row)}
                  </td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {rows.length > limit && (
        <div class="card-footer">
          Showing {count(limit)} of {count(rows.length)}
          <button type="button" class="link" onClick={() => setLimit(limit + MORE_ROWS)}>
            Show more
          </button>
        </div>
      )}
    </>
  );
}

function classes<T>({ numeric, secondary, actions }: Column<T>): string {
  return [numeric && 'numeric', secondary && 'wide-only', actions && 'actions']
    .filter(Boolean)
    .join(' ');
}

function compare(a: string | number, b: string | number): number {
  if (typeof a === 'number' && typeof b === 'number') return a - b;
  return String(a).localeCompare(String(b), 'en', { numeric: true });
}
