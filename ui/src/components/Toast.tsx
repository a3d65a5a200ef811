import { Store, useStore } from '../lib/store';

const VISIBLE_MS = 5000;
const message = new Store('');
let timer: ReturnType<typeof setTimeout> | undefined;

/** Briefly confirms an action. */
export function toast(text: string): void {
  message.set(text);
  clearTimeout(timer);
  timer = setTimeout(() => message.set(''), VISIBLE_MS);
}

export function Toast() {
  const text = useStore(message);
  return <div role="status">{text && <p class="toast">{text}</p>}</div>;
}
