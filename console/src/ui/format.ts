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

export function duration(seconds: number): string {
  const units: [string, number][] = [
    ["d", 86400],
    ["h", 3600],
    ["min", 60],
  ];
  const [unit, length] = units.find(([, length]) => seconds >= 2 * length) ?? ["s", 1];
  return `${Math.floor(seconds / length)} ${unit}`;
}

/** The time of day, in the browser's time zone. */
export const clock = (unixMs: number) => new Date(unixMs).toLocaleTimeString("en-GB");

export const sentence = (text: string) =>
  text.charAt(0).toUpperCase() + text.slice(1) + (/[.?!]$/.test(text) ? "" : ".");
