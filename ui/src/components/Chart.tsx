// A time series chart, drawn by uPlot.

import { useEffect, useRef, useState } from 'preact/hooks';
import uPlot from 'uplot';
import 'uplot/dist/uPlot.min.css';
import { time, utcDate } from '../lib/format';
import { useStore } from '../lib/store';
import { theme } from '../lib/theme';

export interface Line {
  label: string;
  /** The name of a CSS color variable, such as `series-1`. */
  color: string;
  values: (number | null)[];
  /** The value for the whole time range, which the legend shows unless a point is hovered. */
  total: number | null;
  fill?: boolean;
}

export interface Mark {
  at: number;
  label: string;
}

interface Props {
  title: string;
  times: number[];
  lines: Line[];
  marks: Mark[];
  format: (value: number) => string;
  /** The smallest maximum of the y axis, so that noise does not look like a trend. */
  floor: number;
  /** Whether the points are days in UTC. */
  daily?: boolean;
}

const HEIGHT = 148;
/** The seconds between labels that the time axis chooses from. */
const TIME_STEPS = [10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200];
const DAY_STEPS = [1, 2, 5, 10, 15].map((days) => days * 86_400);

export function Chart(props: Props) {
  const { title, times, lines, format } = props;
  const container = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const latest = useRef(props);
  latest.current = props;
  const [hovered, setHovered] = useState<number | null>(null);

  // The plot is rebuilt only when its lines or colors change.
  const shape = JSON.stringify([useStore(theme), lines.map(({ color, fill }) => [color, fill])]);
  useEffect(() => {
    const element = container.current;
    if (!element) return;
    const size = () => ({ width: element.clientWidth, height: HEIGHT });
    const config = { ...size(), ...options(() => latest.current, setHovered) };
    const created = new uPlot(config, toData(latest.current), element);
    plot.current = created;
    const observer = new ResizeObserver(() => created.setSize(size()));
    observer.observe(element);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [shape]);
  useEffect(() => plot.current?.setData(toData({ times, lines })), [times, lines]);

  const hoveredAt = hovered === null ? undefined : times[hovered];
  return (
    <figure class="chart">
      <div ref={container} class="chart-plot" role="img" aria-label={`${title} over time`} />
      <figcaption>
        {lines.map(({ label, color, values, total }) => {
          const value = hovered === null ? total : values[hovered];
          return (
            <span key={label}>
              <i style={{ background: `var(--${color})` }} />
              {label} <strong>{value == null ? '–' : format(value)}</strong>
            </span>
          );
        })}
        {hoveredAt !== undefined && (
          <span class="push">{(props.daily ? utcDate : time)(hoveredAt)}</span>
        )}
      </figcaption>
    </figure>
  );
}

function toData({ times, lines }: Pick<Props, 'times' | 'lines'>): uPlot.AlignedData {
  return [times.map((at) => at / 1000), ...lines.map((line) => line.values)];
}

function options(props: () => Props, onHover: (index: number | null) => void) {
  const style = getComputedStyle(document.documentElement);
  const token = (name: string) => style.getPropertyValue(`--${name}`);
  const axis = { stroke: token('muted'), font: `11px ${token('font')}`, ticks: { show: false } };
  const timeLabel = (seconds: number, step: number) =>
    props().daily
      ? utcDate(seconds * 1000).slice(5)
      : time(seconds * 1000).slice(0, step < 60 ? 8 : 5);
  return {
    padding: [16, 28, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false }, sync: { key: 'time' } },
    scales: {
      x: { time: false, range: () => timeRange(props()) },
      y: { range: (_, __, max) => [0, Math.max((max || 0) * 1.15, props().floor)] },
    },
    axes: [
      {
        ...axis,
        size: 26,
        gap: 8,
        space: 72,
        incrs: props().daily ? DAY_STEPS : TIME_STEPS,
        grid: { show: false },
        values: (_, ticks, __, ___, step) => ticks.map((tick) => timeLabel(tick, step)),
      },
      {
        ...axis,
        size: 60,
        gap: 6,
        space: 30,
        grid: { stroke: token('border'), width: 1 },
        values: (_, ticks) => ticks.map(props().format),
      },
    ],
    series: [
      {},
      ...props().lines.map(({ color, fill }) => ({
        stroke: token(color),
        fill: fill ? `${token(color)}1a` : undefined,
        width: 1.75,
        points: { show: true, size: 4, fill: token(color), filter: isolatedPoints },
      })),
    ],
    hooks: {
      setCursor: [(plot) => onHover(plot.cursor.idx ?? null)],
      draw: [(plot) => drawMarks(plot, props().marks, token)],
    },
  } satisfies Partial<uPlot.Options>;
}

/** Returns a range that includes the marks, which can lie before or after the points. */
function timeRange({ times, marks }: Props): [number, number] {
  const seconds = [...times, ...marks.map((mark) => mark.at)].map((at) => at / 1000);
  const end = Math.max(0, ...seconds);
  return [Math.min(end - 30, ...seconds), end];
}

/** Returns the points that have no neighbor, which a line alone would not show. */
function isolatedPoints(plot: uPlot, series: number): number[] {
  const values = Array.from<number | null | undefined>(plot.data[series] ?? []);
  return values.flatMap((value, index) =>
    value != null && values[index - 1] == null && values[index + 1] == null ? [index] : [],
  );
}

function drawMarks(plot: uPlot, marks: Mark[], token: (name: string) => string): void {
  const { ctx, bbox } = plot;
  const scale = uPlot.pxRatio;
  ctx.save();
  ctx.strokeStyle = ctx.fillStyle = token('muted');
  ctx.lineWidth = scale;
  ctx.setLineDash([3 * scale, 3 * scale]);
  ctx.font = `600 ${10 * scale}px ${token('font')}`;
  ctx.textAlign = 'center';
  ctx.textBaseline = 'bottom';
  // Where labels would overlap, the newest one wins.
  let labeled = Infinity;
  for (const { at, label } of marks.toReversed()) {
    const x = Math.round(plot.valToPos(at / 1000, 'x', true));
    if (x < bbox.left || labeled - x < 4 * scale) continue;
    ctx.beginPath();
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    ctx.stroke();
    if (labeled - x < 24 * scale) continue;
    ctx.fillText(label, x, bbox.top - 2 * scale);
    labeled = x;
  }
  ctx.restore();
}
