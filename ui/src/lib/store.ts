import { useLayoutEffect, useState } from 'preact/hooks';

/** A value that components and other code can observe. */
export class Store<T> {
  #value: T;
  readonly #listeners = new Set<() => void>();

  constructor(value: T) {
    this.#value = value;
  }

  get(): T {
    return this.#value;
  }

  set(value: T): void {
    if (Object.is(value, this.#value)) return;
    this.#value = value;
    for (const listener of [...this.#listeners]) listener();
  }

  /** Calls `listener` after each change, until the returned function is called. */
  subscribe(listener: () => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }
}

/** Returns the store's value, and renders the component again when it changes. */
export function useStore<T>(store: Store<T>): T {
  const [, setSeen] = useState({ value: store.get() });
  useLayoutEffect(() => {
    const update = () =>
      setSeen((seen) => (Object.is(seen.value, store.get()) ? seen : { value: store.get() }));
    update();
    return store.subscribe(update);
  }, [store]);
  return store.get();
}
