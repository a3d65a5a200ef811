import { useState } from 'preact/hooks';
import { submitting } from '../../components/controls';
import { Icon } from '../../components/Icon';
import { navigate, withParams } from '../../lib/router';

/** Sets the URL's `focus`. The page provides the suggestions, in a datalist named `services`. */
export function FocusForm({ focus }: { focus: string }) {
  const [text, setText] = useState(focus);
  const url = (focus: string) => withParams({ focus, node: null, from: null, to: null });
  return (
    <form class="row" onSubmit={submitting(() => navigate(url(text.trim())))}>
      <label class="filter">
        <Icon name="search" />
        <input
          list="services"
          aria-label="Focus on a service"
          placeholder="Focus on a service"
          value={text}
          onInput={(event) => setText(event.currentTarget.value)}
        />
      </label>
      {focus && <a href={url('')}>Show all</a>}
    </form>
  );
}
