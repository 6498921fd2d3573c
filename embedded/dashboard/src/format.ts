// Formats times and quantities for display.
import { serverNow } from "./clock";
import { locale } from "./i18n";

const TIME_UNITS: [seconds: number, english: string, chinese: string][] = [
  [365 * 86400, "y", "年"],
  [86400, "d", "天"],
  [3600, "h", "小时"],
  [60, "m", "分钟"],
  [1, "s", "秒"],
];

/** Returns the time since `time` in its largest unit that is at least 2, such as "90s" or "3h". */
export function formatAge(time: string | number | undefined, now = serverNow()): string {
  const seconds = Math.max(0, (now - new Date(time ?? NaN).getTime()) / 1000);
  const unit = TIME_UNITS.find(([size]) => seconds >= 2 * size || size === 1);
  if (!unit || Number.isNaN(seconds)) return "–";
  return `${Math.floor(seconds / unit[0])}${unit[locale() === "en" ? 1 : 2]}`;
}

/** Returns the seconds of a duration as kubectl prints it, such as "3m20s". */
export function parseAge(text: string): number | undefined {
  if (!/^(\d+[ydhms])+$/.test(text)) return undefined;
  const size = (symbol?: string) => TIME_UNITS.find((unit) => unit[1] === symbol)?.[0] ?? 0;
  const parts = [...text.matchAll(/(\d+)(\D)/g)];
  return parts.reduce((sum, [, count, symbol]) => sum + Number(count) * size(symbol), 0);
}

/** Returns the local date and time, such as "2026-01-31 09:30:00". */
export function formatTime(time: string | number | undefined): string {
  const date = new Date(time ?? NaN);
  if (Number.isNaN(date.getTime())) return "–";
  const local = new Date(date.getTime() - date.getTimezoneOffset() * 60_000);
  return local.toISOString().slice(0, 19).replace("T", " ");
}

const threeDigits = (value: number) =>
  String(Math.abs(value) >= 1000 ? Math.round(value) : Number(value.toPrecision(3)));

export function formatBytes(bytes: number): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.floor(Math.log2(Math.max(1, Math.abs(bytes))) / 10);
  const index = Math.min(power, units.length - 1);
  return Number.isFinite(bytes) ? `${threeDigits(bytes / 1024 ** index)} ${units[index]}` : "–";
}

export function formatCores(cores: number): string {
  if (!Number.isFinite(cores)) return "–";
  const isSmall = cores !== 0 && Math.abs(cores) < 1;
  return isSmall ? `${threeDigits(Math.round(cores * 1e5) / 100)}m` : threeDigits(cores);
}

const NUMBER = new Intl.NumberFormat("en", { maximumFractionDigits: 3 });

export function formatNumber(value: number): string {
  return value !== 0 && Math.abs(value) < 0.1 ? threeDigits(value) : NUMBER.format(value);
}

const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 });

/** Shortens a large number with the prefixes k, M, G and T. "B" for billion would be read as bytes. */
export function formatCompact(value: number): string {
  if (Math.abs(value) < 1e4) return formatNumber(value);
  return COMPACT.format(value).replace("K", "k").replace("B", "G");
}

/** Parses a Kubernetes quantity such as "100m" or "2Gi". A missing or invalid one is 0. */
export function parseQuantity(quantity: string | number | undefined): number {
  const match = /^([+-]?[\d.]+(?:[eE][+-]?\d+)?)([numkKMGTPE]?)(i?)$/.exec(String(quantity));
  if (!match) return 0;
  const [, number, prefix = "", binary] = match;
  const power = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"].indexOf(prefix.replace("K", "k"));
  const factor = (binary ? 1024 : 1000) ** Math.abs(power - 3);
  return power < 3 ? Number(number) / factor : Number(number) * factor;
}
