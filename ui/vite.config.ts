import { defineConfig } from 'vite';
import { licenses } from './scripts/licenses.ts';

// `npm run dev` forwards the API to a running `mesh ui` or `mesh dev`. The Host header must stay
// as it is, because the dashboard compares it with Origin.
const backend = { target: process.env.MESH_UI_URL ?? 'http://127.0.0.1:7310', changeOrigin: false };

export default defineConfig({
  base: './',
  plugins: [licenses()],
  worker: { format: 'es' },
  build: {
    outDir: '../meshd/assets/ui',
    emptyOutDir: true,
    // The content security policy allows no data: URLs.
    assetsInlineLimit: 0,
    modulePreload: false,
    reportCompressedSize: false,
  },
  server: { proxy: { '/v1': backend, '/session': backend } },
});
