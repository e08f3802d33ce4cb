// A live chart of the cluster's samples.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { type Sample, samples } from "../api/cluster";

export interface ChartProps {
  title: string;
  /** At most two. */
  series: Record<string, (sample: Sample) => number | null>;
  format: (value: number) => string;
  /** The axis reaches at least this value. */
  least: number;
}

const HEIGHT = 132;
/** The shortest time that the chart spans, in seconds. */
const MIN_SPAN_S = 15;

export function Chart({ title, series, format, least }: ChartProps) {
  const element = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const [hovered, setHovered] = useState<number | null>();

  useLayoutEffect(() => {
    const parent = element.current!;
    // A canvas knows no CSS variables. This runs at each redraw, so it follows the theme.
    const color = (name: string) => () => getComputedStyle(parent).getPropertyValue(name);
    const axis = {
      stroke: color("--muted"),
      ticks: { show: false },
      font: `11px ${color("--sans")()}`,
    };
    const clock = (time: number) => new Date(time * 1000).toLocaleTimeString("en-GB");
    const options: uPlot.Options = {
      width: parent.clientWidth,
      height: HEIGHT,
      padding: [8, 26, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      hooks: { setCursor: [({ cursor }) => setHovered(cursor.idx)] },
      scales: {
        x: {
          time: false,
          range: (_, min, max) => (max ? [Math.min(min, max - MIN_SPAN_S), max] : [null, null]),
        },
        y: {
          range: (_, __, max) => (max === null ? [null, null] : [0, Math.max(1.15 * max, least)]),
        },
      },
      axes: [
        {
          ...axis,
          size: 24,
          space: 90,
          incrs: [5, 10, 15, 30, 60, 120],
          grid: { show: false },
          values: (_, ticks) => ticks.map(clock),
        },
        {
          ...axis,
          size: 58,
          space: 22,
          grid: { stroke: color("--line"), width: 1 },
          values: (_, ticks) => ticks.map(format),
        },
      ],
      series: [
        {},
        ...Object.keys(series).map((_, at) => ({
          stroke: color(`--series-${at}`),
          width: 1.75,
          points: { show: false },
        })),
      ],
    };
    const chart = (plot.current = new uPlot(options, undefined, parent));
    const observer = new ResizeObserver(() =>
      chart.setSize({ width: parent.clientWidth, height: HEIGHT }),
    );
    observer.observe(parent);
    return () => {
      observer.disconnect();
      chart.destroy();
    };
  }, []);

  const all = samples.value;
  useLayoutEffect(() => {
    plot.current!.setData([
      all.map((sample) => sample.time),
      ...Object.values(series).map((read) => all.map(read)),
    ]);
  }, [all]);

  const hasPoints =
    all.length > 1 && Object.values(series).some((read) => all.some((it) => read(it) !== null));
  const shown = all[hovered ?? all.length - 1];
  return (
    <section class="card chart" aria-label={title}>
      <header>
        <h2>{title}</h2>
        <ul class="legend">
          {Object.entries(series).map(([name, read]) => {
            const value = shown ? read(shown) : null;
            return (
              <li>
                {name} <b>{value === null ? "–" : format(value)}</b>
              </li>
            );
          })}
        </ul>
      </header>
      <div ref={element} aria-hidden="true" />
      {!hasPoints && <p class="muted">{all.length < 2 ? "Collecting data…" : "No activity"}</p>}
    </section>
  );
}
