import type { ComponentChildren } from 'preact';
import { useLayoutEffect, useRef } from 'preact/hooks';
import { useAction } from '../api/query';
import { Command } from './Command';
import { submitting } from './controls';
import { ActionError } from './Loaded';

interface DialogProps {
  label: string;
  class?: string;
  onClose: () => void;
  children: ComponentChildren;
}

/** A modal dialog that is open while it is rendered. The browser traps and restores the focus. */
export function Dialog({ label, onClose, children, ...rest }: DialogProps) {
  const ref = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = ref.current;
    const opener = document.activeElement;
    dialog?.showModal();
    return () => {
      dialog?.close();
      if (opener instanceof HTMLElement) opener.focus();
    };
  }, []);
  return (
    <dialog ref={ref} class={rest.class} aria-label={label} onClose={onClose}>
      {children}
    </dialog>
  );
}

interface ConfirmProps {
  title: string;
  /** The label of the button that makes the change. */
  verb: string;
  command: string;
  wide?: boolean;
  disabled?: boolean;
  onConfirm: () => Promise<void>;
  onClose: () => void;
  children: ComponentChildren;
}

/** Asks before a change. It stays open and shows the error if the change fails. */
export function ConfirmDialog(props: ConfirmProps) {
  const { title, verb, command, wide, disabled, onConfirm, onClose, children } = props;
  const action = useAction(() => onConfirm().then(onClose));
  return (
    <Dialog label={title} class={wide ? 'wide' : undefined} onClose={onClose}>
      <form class="stack" onSubmit={submitting(action.run)}>
        <h2>{title}</h2>
        {children}
        <Command text={command} />
        <ActionError error={action.error} />
        <div class="row">
          <button type="button" class="button push" onClick={onClose}>
            Cancel
          </button>
          <button class="button primary" disabled={disabled} aria-busy={action.pending}>
            {verb}
          </button>
        </div>
      </form>
    </Dialog>
  );
}
