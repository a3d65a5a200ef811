// Problems as list items, and the incidents that concern one service or host.

import { useDiagnosis } from '../api/health';
import type { Schema } from '../api/types';
import { Card } from '../components/Card';
import { Icon } from '../components/Icon';
import { Prose } from '../components/Notice';
import { Lasting } from '../components/Time';
import { affects } from '../lib/health';
import { type Problem, incidentProblem } from '../lib/incidents';
import './problems.css';

type Incident = Schema['Incident'];

/** The incidents that a service causes, and those that it suffers from, which link to their cause. */
export function ServiceIncidents({ name }: { name: string }) {
  const { incidents } = useDiagnosis();
  const isOwn = ({ problem }: Incident) => problem.service === name;
  const suffered = incidents.filter((incident) => !isOwn(incident) && affects(incident, name));
  return (
    <>
      <IncidentCard title="Problems of this service" incidents={incidents.filter(isOwn)} />
      <IncidentCard title="Affected by" incidents={suffered} />
    </>
  );
}

/** The incidents whose cause is a host, a path to it, or an instance on it. */
export function HostIncidents({ name }: { name: string }) {
  const incidents = useDiagnosis().incidents.filter(({ problem }) => problem.node === name);
  return <IncidentCard title="Problems of this host" incidents={incidents} />;
}

function IncidentCard({ title, incidents }: { title: string; incidents: Incident[] }) {
  if (!incidents.length) return null;
  return (
    <Card title={title}>
      <ul class="list problems">
        <ProblemItems problems={incidents.map(incidentProblem)} />
      </ul>
    </Card>
  );
}

export function ProblemItems({ problems }: { problems: Problem[] }) {
  return (
    <>
      {problems.map((problem, index) => (
        <ProblemItem key={problemKey(problems, index)} {...problem} />
      ))}
    </>
  );
}

/** Identifies a problem while others come and go, so that a focused link keeps its target. */
function problemKey(problems: Problem[], index: number): string {
  const url = problems[index]?.url;
  return `${url} ${problems.slice(0, index).filter((other) => other.url === url).length}`;
}

function ProblemItem({ tone, title, context, detail, since, url }: Problem) {
  return (
    <li>
      <span class={tone} role="img" aria-label={tone === 'bad' ? 'Critical' : 'Warning'}>
        <Icon name={tone} />
      </span>
      <div>
        <a href={url}>
          <Prose text={title} />
        </a>
        {context?.map((line) => (
          <p key={line} class="small">
            {line}
          </p>
        ))}
        {detail && (
          <p class="muted small">
            <Prose text={detail} />
          </p>
        )}
      </div>
      <span class="muted small nowrap">{since != null && <Lasting at={since} />}</span>
    </li>
  );
}
