// Edits that have not been applied. They survive navigation within the tab.

import { Store } from '../../lib/store';

export interface Draft {
  /** The active text when editing began, or undefined for a new file. */
  base: string | undefined;
  text: string;
}

/** The drafts by file name. A new file has the name ''. */
export const drafts = new Store<ReadonlyMap<string, Draft>>(new Map());

export function setDraft(file: string, draft: Draft | undefined): void {
  const next = new Map(drafts.get());
  if (draft && draft.text !== (draft.base ?? '')) next.set(file, draft);
  else next.delete(file);
  drafts.set(next);
}

addEventListener('beforeunload', (event) => {
  if (drafts.get().size) event.preventDefault();
});
