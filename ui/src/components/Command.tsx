import { IconButton } from './Icon';
import { toast } from './Toast';

/** The command line that does the same as a view or an action. */
export function Command({ text }: { text: string }) {
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      toast('Command copied');
    } catch {
      toast('The browser does not allow copying. Select the command instead.');
    }
  };
  return (
    <div class="command">
      <code>{text}</code>
      <IconButton icon="copy" label="Copy command" onClick={() => void copy()} />
    </div>
  );
}
