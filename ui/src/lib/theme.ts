// The color theme. It follows the system until the user picks the other one.

import { load, save } from './storage';
import { Store } from './store';

type Theme = 'light' | 'dark';

const KEY = 'mesh.theme';
const prefersDark = matchMedia('(prefers-color-scheme: dark)');
const system = (): Theme => (prefersDark.matches ? 'dark' : 'light');

function preferred(): Theme {
  const saved = load(KEY);
  return saved === 'light' || saved === 'dark' ? saved : system();
}

export const theme = new Store(preferred());

const apply = () => document.documentElement.setAttribute('data-theme', theme.get());
apply();
theme.subscribe(apply);
prefersDark.addEventListener('change', () => theme.set(preferred()));

export function toggleTheme(): void {
  const next = theme.get() === 'dark' ? 'light' : 'dark';
  save(KEY, next === system() ? null : next);
  theme.set(next);
}
