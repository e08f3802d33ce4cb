// Numbers for people.

export const count = (number: number) => Math.round(number).toLocaleString("en");

export const plural = (number: number, noun: string) =>
  `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/** Three significant digits at most. */
const rounded = (number: number) => String(Number(number.toPrecision(3)));

export function compact(number: number): string {
  return number.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
}

/** Powers of 1000, as in kvctl. */
export function size(bytes: number): string {
  const units = ["B", "kB", "MB", "GB", "TB", "PB"];
  const power = Math.max(
    0,
    units.findLastIndex((_, power) => bytes >= 0.9995 * 1000 ** power),
  );
  return `${power ? rounded(bytes / 1000 ** power) : Math.round(bytes)} ${units[power]}`;
}

export function latency(micros: number): string {
  return micros >= 1e6 ? `${rounded(micros / 1e6)} s` : `${rounded(micros / 1000)} ms`;
}

/** The largest unit, and the next one unless that is 0: `2 h 58 min`. */
export function duration(seconds: number): string {
  const parts: [number, string][] = [
    [Math.floor(seconds / 86400), "d"],
    [Math.floor(seconds / 3600) % 24, "h"],
    [Math.floor(seconds / 60) % 60, "min"],
    [Math.floor(seconds) % 60, "s"],
  ];
  const first = parts.findIndex(([amount]) => amount > 0);
  if (first < 0) return "0 s";
  const shown = parts.slice(first, first + 2).filter(([amount]) => amount > 0);
  return shown.map((part) => part.join(" ")).join(" ");
}

/** The time of day, in the browser's time zone. */
export const clock = (unixMs: number) => new Date(unixMs).toLocaleTimeString("en-GB");

export const sentence = (text: string) =>
  text.charAt(0).toUpperCase() + text.slice(1) + (/[.?!]$/.test(text) ? "" : ".");
