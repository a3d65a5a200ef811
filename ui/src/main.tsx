import { render } from 'preact';
import './styles/tokens.css';
import './styles/base.css';
import './styles/components.css';
import './styles/controls.css';
import './styles/code.css';
import './lib/theme';
import { App } from './app/App';

const root = document.getElementById('app');
if (root) render(<App />, root);
