// Shows a drawing that can be zoomed and dragged. It scrolls natively, so touch, the arrow keys and
// tabbing to a shape that is out of view all work.

import type { ComponentChildren } from 'preact';
import { useLayoutEffect, useRef, useState } from 'preact/hooks';
import { IconButton } from '../../components/Icon';

/** The range of scales at which a drawing is fitted. Below it, text is too small to read. */
const FIT_MIN = 0.62;
const FIT_MAX = 1.15;
const ZOOM_STEP = 1.25;

interface Props {
  label: string;
  width: number;
  height: number;
  children: ComponentChildren;
}

export function Viewport({ label, width, height, children }: Props) {
  const ref = useRef<HTMLDivElement>(null);
  const [space, setSpace] = useState({ width, height });
  const [zoom, setZoom] = useState<number>();
  useLayoutEffect(() => {
    const element = ref.current;
    if (!element) return;
    const measure = () =>
      setSpace({ width: element.offsetWidth - 2, height: element.offsetHeight - 2 });
    const observer = new ResizeObserver(measure);
    measure();
    observer.observe(element);
    return () => observer.disconnect();
  }, []);

  const whole = Math.min(space.width / width, space.height / height, FIT_MAX);
  const scale = zoom ?? Math.max(whole, FIT_MIN);
  const drag = ({ buttons, pointerType, movementX, movementY }: PointerEvent) => {
    if (buttons === 1 && pointerType === 'mouse') ref.current?.scrollBy(-movementX, -movementY);
  };
  return (
    <div class="viewport">
      <div ref={ref} role="group" aria-label={label} tabIndex={0} onPointerMove={drag}>
        <svg
          class="graph"
          viewBox={`0 0 ${width} ${height}`}
          width={width * scale}
          height={height * scale}
        >
          {children}
        </svg>
      </div>
      <div class="zoom">
        <IconButton
          icon="plus"
          label="Zoom in"
          onClick={() => setZoom(Math.min(2, scale * ZOOM_STEP))}
        />
        <IconButton
          icon="minus"
          label="Zoom out"
          onClick={() => setZoom(Math.max(0.2, scale / ZOOM_STEP))}
        />
        <IconButton
          icon="fit"
          label="Fit to screen"
          onClick={() => setZoom(whole < FIT_MIN ? whole : undefined)}
        />
      </div>
    </div>
  );
}
