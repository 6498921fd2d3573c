// A value outside React that components can subscribe to.
import { useSyncExternalStore } from "react";

export class Store<T> {
  private listeners = new Set<() => void>();

  constructor(private value: T) {}

  get = (): T => this.value;

  set(value: T): void {
    this.value = value;
    for (const listener of [...this.listeners]) listener();
  }

  subscribe = (listener: () => void): (() => void) => {
    this.listeners.add(listener);
    return () => this.listeners.delete(listener);
  };
}

export function useStore<T>(store: Store<T>): T {
  return useSyncExternalStore(store.subscribe, store.get);
}

/** Returns a store that is saved in `localStorage` and shared between tabs. "" means unset. */
export function savedStore(key: string): Store<string> {
  const read = () => localStorage.getItem(key) ?? "";
  const store = new Store(read());
  store.subscribe(() => {
    if (store.get()) localStorage.setItem(key, store.get());
    else localStorage.removeItem(key);
  });
  addEventListener("storage", () => {
    if (read() !== store.get()) store.set(read());
  });
  return store;
}
