// A chart of the cluster's load, with a dashed line at each election.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { int } from "../api/cluster";
import { type Load, elections, timeline } from "../api/timeline";
import { clock } from "./format";

export interface ChartProps {
  title: string;
  /** At most two. */
  series: Record<string, (load: Load) => number | null>;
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
    const markElections = (chart: uPlot) => {
      const { ctx, bbox } = chart;
      const { min, max } = chart.scales.x;
      ctx.save();
      ctx.strokeStyle = color("--muted")();
      ctx.lineWidth = devicePixelRatio;
      ctx.setLineDash([4 * devicePixelRatio, 3 * devicePixelRatio]);
      ctx.beginPath();
      for (const time of elections.peek().map((ms) => ms / 1000)) {
        if (!min || !max || time < min || time > max) continue;
        const x = chart.valToPos(time, "x", true);
        ctx.moveTo(x, bbox.top);
        ctx.lineTo(x, bbox.top + bbox.height);
      }
      ctx.stroke();
      ctx.restore();
    };
    const options: uPlot.Options = {
      width: parent.clientWidth,
      height: HEIGHT,
      padding: [8, 26, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      hooks: { setCursor: [({ cursor }) => setHovered(cursor.idx)], draw: [markElections] },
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
          incrs: [5, 10, 15, 30, 60, 120, 300, 600, 900, 1800],
          grid: { show: false },
          values: (_, ticks) => ticks.map((seconds) => clock(1000 * seconds)),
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
          points: { show: false, size: 4, fill: color(`--series-${at}`), filter: isolatedPoints },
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

  const all = timeline.value?.load ?? [];
  useLayoutEffect(() => {
    plot.current!.setData([
      all.map((load) => int(load.time_ms) / 1000),
      ...Object.values(series).map((read) => all.map(read)),
    ]);
  }, [timeline.value]);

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

/** The values without neighbours. No line shows them, and a single slow request is worth seeing. */
function isolatedPoints(chart: uPlot, series: number): number[] {
  const values = Array.from(chart.data[series]);
  const has = (at: number) => typeof values[at] === "number";
  return [...values.keys()].filter((at) => has(at) && !has(at - 1) && !has(at + 1));
}
