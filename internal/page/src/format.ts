// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

/** An RFC 3339 string, or milliseconds since 1970. */
export type Instant = string | number;

const NO_VALUE = "–";

/** Joins a number and its unit with a no-break space, and drops trailing zeros. */
function withUnit(value: number, decimals: number, unit: string): string {
  return Number.isFinite(value) ? `${Number(value.toFixed(decimals))}\u00a0${unit}` : NO_VALUE;
}

/** Formats bytes as "18.2 GiB". Small sizes use MiB or KiB, so that they do not read as zero. */
export function gib(bytes: number): string {
  const size = Math.abs(bytes);
  if (size > 0 && size < 2 ** 20) return withUnit(Math.ceil(bytes / 2 ** 10), 0, "KiB");
  if (size > 0 && size < 2 ** 29) return withUnit(bytes / 2 ** 20, 0, "MiB");
  return withUnit(bytes / 2 ** 30, size < 100 * 2 ** 30 ? 1 : 0, "GiB");
}

/** Formats a measured time as "350 ms", "4.25 s" or "12.4 s". From 100 s on it equals duration. */
export function seconds(value: number): string {
  const size = Math.abs(value);
  if (size >= 99.95) return duration(value);
  if (size > 0 && size < 0.9995) return withUnit(value * 1000, size < 0.00995 ? 1 : 0, "ms");
  return withUnit(value, size < 9.995 ? 2 : 1, "s");
}

/** Formats seconds with the two largest units, as in "45 s", "3 min 20 s" or "2 d 4 h". */
export function duration(value: number): string {
  if (value < 0) return `-${duration(-value)}`;
  const pair = (count: number, base: number, large: string, small: string) =>
    withUnit(Math.floor(count / base), 0, large) + (count % base ? ` ${withUnit(count % base, 0, small)}` : "");
  if (!Number.isFinite(value) || value < 59.5) return withUnit(value, 0, "s");
  if (value < 3599.5) return pair(Math.round(value), 60, "min", "s");
  if (value < 86370) return pair(Math.round(value / 60), 60, "h", "min");
  return pair(Math.round(value / 3600), 24, "d", "h");
}

/** Formats bytes per second as a network rate, as in "9.4 Gbit/s" or "680 Mbit/s". */
export function rate(bytesPerSecond: number): string {
  const megabits = (bytesPerSecond * 8) / 1e6;
  if (megabits < 999.5) return withUnit(megabits, megabits < 10 ? 1 : 0, "Mbit/s");
  return withUnit(megabits / 1000, megabits < 1e5 ? 1 : 0, "Gbit/s");
}

/** Formats a fraction of 1 as "76 %". */
export function percent(fraction: number): string {
  return withUnit(fraction * 100, 0, "%");
}

/** Formats the saved fraction of a time. It never rounds up to 100 %, which would mean no time at all. */
export function saving(fraction: number): string {
  return percent(Math.min(fraction, 0.99));
}

const timeFormat = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit" });
const dateFormat = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

/** Formats local time as "14:32", or as "3 Mar 14:32" on another day than that of now. */
export function clock(instant: Instant, now: Instant = Date.now()): string {
  const date = new Date(instant);
  if (Number.isNaN(date.getTime())) return NO_VALUE;
  const isToday = date.toDateString() === new Date(now).toDateString();
  return isToday ? timeFormat.format(date) : `${dateFormat.format(date)} ${timeFormat.format(date)}`;
}

/** Formats an age as "just now", "12 s ago" or "40 min ago". */
export function ago(instant: Instant, now: Instant): string {
  const age = (new Date(now).getTime() - new Date(instant).getTime()) / 1000;
  if (Number.isNaN(age)) return NO_VALUE;
  if (age < 2) return "just now";
  const [size, unit] = age < 60 ? [1, "s"] : age < 3600 ? [60, "min"] : age < 86400 ? [3600, "h"] : [86400, "d"];
  return `${withUnit(Math.floor(age / size), 0, unit)} ago`;
}
