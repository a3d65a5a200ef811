import { href } from '../lib/router';
import { Empty } from './Notice';
import { Page } from './Page';

export function NotFound() {
  return (
    <Page title="Page not found">
      <div class="card">
        <Empty icon="search" title="There is no page at this address">
          Check the address, or go to the <a href={href([])}>overview</a>.
        </Empty>
      </div>
    </Page>
  );
}
