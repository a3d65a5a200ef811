// The policy editor. CodeMirror is larger than the rest of the dashboard, so it loads on demand.

import { useEffect, useLayoutEffect, useRef, useState } from 'preact/hooks';
import type { Schema } from '../../api/types';
import { Skeleton } from '../../components/Loaded';
import { Notice } from '../../components/Notice';
import type { TomlEditor } from './codemirror';

/** A position in a file, counted from 1 in characters. */
export interface Position {
  line: number;
  column: number;
}

interface Props {
  text: string;
  /** The messages for `text`. While this is undefined, the previous ones move with the edits. */
  diagnostics?: Schema['LintDiagnostic'][];
  /** Setting this moves the cursor. */
  cursor?: Position;
  onChange: (text: string) => void;
}

export function Editor(props: Props) {
  const { text, diagnostics, cursor } = props;
  const host = useRef<HTMLDivElement>(null);
  const latest = useRef(props);
  latest.current = props;
  const [editor, setEditor] = useState<TomlEditor>();
  const [failed, setFailed] = useState(false);

  useEffect(() => {
    let created: TomlEditor | undefined;
    import('./codemirror').then(
      ({ TomlEditor }) => {
        if (!host.current) return;
        const onChange = (text: string) => latest.current.onChange(text);
        created = new TomlEditor(host.current, latest.current.text, onChange);
        setEditor(created);
      },
      () => setFailed(true),
    );
    return () => created?.destroy();
  }, []);
  useLayoutEffect(() => editor?.setText(text), [editor, text]);
  useLayoutEffect(() => diagnostics && editor?.setDiagnostics(diagnostics), [editor, diagnostics]);
  useEffect(() => cursor && editor?.moveTo(cursor), [editor, cursor]);

  return (
    <>
      {failed && <Notice tone="bad">The editor could not be loaded. Reload the page.</Notice>}
      {!failed && !editor && <Skeleton />}
      <div ref={host} />
    </>
  );
}
