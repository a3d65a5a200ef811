import { useState } from 'preact/hooks';
import { post } from '../../api/client';
import { useQuery } from '../../api/query';
import type { Schema } from '../../api/types';
import { Field, TextField, submitting } from '../../components/controls';
import { Loaded } from '../../components/Loaded';
import { Empty } from '../../components/Notice';
import { Page } from '../../components/Page';
import { mesh } from '../../lib/command';
import { href, navigate, useRoute } from '../../lib/router';
import { ServiceSuggestions } from '../../widgets/names';
import { Explanation } from './Explanation';

type Question = Record<'from' | 'to' | 'method' | 'path' | 'headers', string>;

export function Why() {
  const { params } = useRoute();
  const read = (name: string) => params.get(name) ?? '';
  const [from, to, method, path] = [read('from'), read('to'), read('method'), read('path')];
  const question = { from, to, method, path, headers: read('headers') };
  const key = from && to ? JSON.stringify(question) : null;
  const answer = useQuery(key, 'state', () => post('/v1/why', toQuery(question)));
  const { http } = toQuery(question);
  const header = headerLines(question);
  return (
    <Page
      title="Why"
      description="How a request would be routed and authorized, and which rule decides."
      command={mesh('why', [from || 'CALLER', to || 'SERVICE', http?.method, http?.path], {
        header,
      })}
    >
      <QuestionForm key={key} initial={question} />
      {key ? (
        <Loaded query={answer}>
          {(data) => <Explanation from={from} to={to} answer={data} />}
        </Loaded>
      ) : (
        <div class="card">
          <Empty icon="why" title="Choose a caller and a service">
            No request is sent. Leave the method and the path empty to ask about a TCP connection.
          </Empty>
        </div>
      )}
    </Page>
  );
}

function headerLines({ headers }: Question): string[] {
  return headers.split('\n').filter((line) => line.trim());
}

function toQuery(question: Question): Schema['WhyQuery'] {
  const { from, to, method, path } = question;
  const headers = headerLines(question).map((line): [string, string] => {
    const [name = '', ...value] = line.split(':');
    return [name.trim(), value.join(':').trim()];
  });
  const isHttp = method || path || headers.length;
  return {
    from: toCaller(from),
    to,
    http: isHttp ? { method: method.toUpperCase() || 'GET', path: path || '/', headers } : null,
  };
}

function toCaller(from: string): Schema['WhyCaller'] {
  if (from.startsWith('spiffe://')) return { spiffe: from };
  return from.startsWith('node:') ? { node: from.slice('node:'.length) } : { service: from };
}

function QuestionForm({ initial }: { initial: Question }) {
  const [question, setQuestion] = useState(initial);
  const bind = (name: keyof Question) => ({
    value: question[name],
    onChange: (value: string) => setQuestion({ ...question, [name]: value }),
  });
  return (
    <form class="card padded fields" onSubmit={submitting(() => navigate(href(['why'], question)))}>
      <TextField
        label="Caller"
        list="services"
        placeholder="web or node:web-7"
        required
        {...bind('from')}
      />
      <TextField label="Service" list="services" placeholder="orders" required {...bind('to')} />
      <TextField label="Method" placeholder="GET" {...bind('method')} />
      <TextField label="Path" placeholder="/v2/items" {...bind('path')} />
      <Field label="Headers, one per line">
        <textarea
          rows={Math.min(5, question.headers.split('\n').length)}
          placeholder="x-canary: 1"
          spellcheck={false}
          value={question.headers}
          onInput={(event) => bind('headers').onChange(event.currentTarget.value)}
        />
      </Field>
      <button class="button primary">Explain</button>
      <ServiceSuggestions />
    </form>
  );
}
