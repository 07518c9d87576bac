// Formats numbers, amounts and times.

const NUMBER = new Intl.NumberFormat("en", { maximumFractionDigits: 2 });
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/** @param {number} value */
export function number(value) {
  return NUMBER.format(value);
}

/** "1 task", "2 tasks". @param {number} value @param {string} noun */
export function count(value, noun, plural = `${noun}s`) {
  return `${number(value)} ${value === 1 ? noun : plural}`;
}

/** Rounds to the digits that a reader can use. @param {number} value */
function short(value) {
  return number(Number(value.toFixed(value >= 100 ? 0 : value >= 1 ? 1 : 2)));
}

/** @param {number} value */
export function bytes(value) {
  const power = Math.min(UNITS.length - 1, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return `${short(value / 1024 ** power)} ${UNITS[power]}`;
}

/** @param {number} millis Thousandths of a core. */
export function cores(millis) {
  return millis === 1000 ? "1 core" : `${short(millis / 1000)} cores`;
}

/** "1.5 of 4 cores", or "512 MiB of 2 GiB". @param {number} part @param {number} total @param {(value: number) => string} format */
export function partOf(part, total, format) {
  const [[amount, unit], whole] = [format(part).split(" "), format(total)];
  return `${unit && whole.includes(` ${unit}`) ? amount : format(part)} of ${whole}`;
}

/** @param {number} fraction */
export function percent(fraction) {
  return `${Math.round((Number.isFinite(fraction) ? fraction : 0) * 100)}%`;
}

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.round(Math.abs(ms) / 1000);
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86_400)} days`;
}

/** "5 min ago" or "in 2 h". @param {string | number} at RFC 3339, or ms since 1970. */
export function relative(at) {
  const ms = Date.now() - new Date(at).getTime();
  if (Math.abs(ms) < 2000) return "just now";
  return ms > 0 ? `${duration(ms)} ago` : `in ${duration(ms)}`;
}

/** The local time of day. @param {string | number} at */
export function clock(at, withSeconds = true) {
  return new Date(at).toTimeString().slice(0, withSeconds ? 8 : 5);
}

/** Starts a message of the peer with a capital, unless it may start with a name. @param {string} text */
export function sentence(text) {
  return text.replace(
    /^(the|this|that|an?|no|there|use|ask|cannot|only|run|check|select|send)\b(?= )/,
    (word) => word.charAt(0).toUpperCase() + word.slice(1),
  );
}

/** "a, b and 3 more". @param {string[]} names */
export function listed(names, max = 8) {
  return names.length > max
    ? `${names.slice(0, max).join(", ")} and ${number(names.length - max)} more`
    : names.join(", ");
}

/** Orders names so that `m2` precedes `m10`. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;
